"""The listing of a prefix under which another program has stored a key such as `a//b`.

obstore rejects a whole page of a listing if it cannot represent one key as a path.
"""

from __future__ import annotations

import re
from contextlib import closing

from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from .s3_environment import S3Environment
from .store import FileFilter

_NOT_A_PATH = re.compile(r"(^|/)\.{0,2}(/|$)|[\x00-\x1f\x7f]")


def list_valid_names(
    environment: S3Environment, bucket: str, root: str, prefix: str, where: FileFilter
) -> dict[str, int]:
    """Return `ArchiveStore.sizes` without such keys. This blocks, and raises OSError."""
    chain = environment.credentials
    session = chain.new_session()
    if not chain.is_unsigned:
        keys = chain()
        session.set_credentials(keys["access_key_id"], keys["secret_access_key"], keys["token"])
    config = Config(
        signature_version=UNSIGNED if chain.is_unsigned else None,
        s3={"addressing_style": "path"},
        retries={"mode": "standard"},
    )
    folder = f"{root}/" if root else ""
    sizes: dict[str, int] = {}
    try:
        client = session.create_client(
            "s3",
            environment.region or None,
            endpoint_url=environment.endpoint or None,
            config=config,
        )
        with closing(client):
            listing = client.get_paginator("list_objects_v2")
            for page in listing.paginate(Bucket=bucket, Prefix=folder + prefix):
                for file in page.get("Contents", ()):
                    name = file["Key"].removeprefix(folder)
                    if not _NOT_A_PATH.search(name) and where(name, file["Size"]):
                        sizes[name] = file["Size"]
    # The store explains failures by the text that obstore would have.
    except ClientError as error:
        status = error.response["ResponseMetadata"]["HTTPStatusCode"]
        raise OSError(f"status code: {status} (code: {error.response['Error']['Code']})") from None
    except BotoCoreError as error:
        raise OSError(f"HTTP error: {type(error).__name__}") from None
    return sizes
