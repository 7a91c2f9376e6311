"""The admin client rejects addresses that belong to different clusters."""

from __future__ import annotations

import asyncio
from typing import cast

import pytest
from msgspec.structs import replace

from corfu.admin.admin_client import AdminClient
from corfu.errors import UsageError
from corfu.messages import Message, StatusIs
from corfu.runtime.driver import Driver
from corfu.types import NO_INCARNATION, Address, ClusterId, RequestId
from tests.unit.tools.statuses import ASKED, HEALTHY


class TwoClusters:
    """Has a replica of another cluster at each address."""

    def new_request(self) -> RequestId:
        return RequestId(NO_INCARNATION, 1)

    async def ask(self, to: Address, message: Message, budget_s: float) -> StatusIs:
        number = ASKED.index(to)
        layout = replace(HEALTHY[number].layout, cluster=ClusterId(bytes([number]) * 8))
        return replace(HEALTHY[number], layout=layout)


def test_addresses_of_several_clusters_are_refused_and_each_is_named() -> None:
    client = AdminClient(cast("Driver", TwoClusters()))
    with pytest.raises(UsageError) as refused:
        asyncio.run(client.statuses(ASKED[:2], 1.0))
    assert str(refused.value).endswith(
        f"{ASKED[0]} belongs to {'00' * 8}, {ASKED[1]} belongs to {'01' * 8}"
    )
