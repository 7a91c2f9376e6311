"""`corfu archive start`: run an archiver."""

from __future__ import annotations

from pathlib import Path

import click

from corfu.archiver.stores.settings import ArchiverSettings
from corfu.client.settings import ClientSettings
from corfu.cluster.addresses import parse_addresses, parse_reachable, parse_server_address
from corfu.cluster.placement import checked_name
from corfu.errors import CorfuError
from corfu.formats.compression import Compression, EntryCodec
from corfu.runtime.key_files import find_cluster_keys
from corfu.runtime.server_log import ServerLog, run_logged
from corfu.runtime.standard_streams import occupy_standard_streams
from corfu.tools.cli.common.arguments import SIZE, TIME, ParsedType
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.failure import SilentExit, Status, status_of, text_of
from corfu.tools.cli.common.options import replicas_option
from corfu.tools.cli.common.single_option import SingleOption
from corfu.tools.cli.common.tls_options import open_option

_FILE_BYTES_MIN, _FILE_BYTES_MAX = 4096, 1 << 30


@click.command(
    epilog="""\
\b
Examples:
  corfu archive start --data /data/archive
  corfu archive start --data /data/archive --key cluster.key
  corfu archive start --data /data/archive --listen 0.0.0.0:9900 --advertise archiver1:9900

An archiver copies nothing until the archive is on (see `corfu archive on`). It then keeps its share
of the archive in its folder, unless the archive is in S3; it takes the credentials for S3 from the
AWS_* environment variables. Clients and the other archivers must be able to reach its UDP port.

The archiver logs to stderr, and prints a line that begins with "ready" once a leader has replied.
On Ctrl-C or SIGTERM it exits with status 0. Status 2 means a wrong option or key, and status 5 a
folder or port that cannot be used.
"""
)
@click.option(
    "--data",
    "folder",
    type=click.Path(path_type=Path),
    required=True,
    metavar="DIR",
    help="Keep the archiver's files in this folder, which is created if necessary.",
)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    help="Listen on this address.  [default: port 9900 of the address that reaches the replicas]",
)
@click.option(
    "--advertise",
    metavar="HOST:PORT",
    help="Advertise this address to clients and other archivers.  [default: the listen address]",
)
@click.option(
    "--zone",
    type=ParsedType("name", checked_name),
    help="Name the archiver's availability zone or rack. Each file is spread over zones.  "
    "[default: that of the units on its machine]",
)
@click.option(
    "--machine",
    type=ParsedType("name", checked_name),
    help="Name the archiver's machine.  [default: the host of its address]",
)
@click.option(
    "--cut-every",
    "cut_s",
    type=TIME,
    default="1m",
    show_default=True,
    help="Write a file once an entry has waited this long to be archived.",
)
@click.option(
    "--file-bytes",
    type=SIZE,
    default="64MiB",
    show_default=True,
    help="Write a file once this much is waiting to be archived.",
)
@open_option
@dictionary_option
@replicas_option(required=True)
@click.option(
    "--key",
    cls=SingleOption,
    type=click.Path(),
    metavar="FILE",
    help="Use this cluster.key.  [default: CORFU_KEY, then systemd's credential corfu.key]",
)
def start(
    folder: Path,
    listen: str | None,
    advertise: str | None,
    zone: str | None,
    machine: str | None,
    cut_s: int,
    file_bytes: int,
    is_open: bool,
    dictionaries: tuple[bytes, ...],
    cluster: str,
    key: str | None,
) -> None:
    """Run an archiver, which writes the archive and serves reads from it."""
    if not _FILE_BYTES_MIN <= file_bytes <= _FILE_BYTES_MAX:
        raise click.BadParameter("use a size from 4KiB to 1GiB", param_hint="--file-bytes")
    compression = Compression(dictionaries=dictionaries)
    # Report a missing library or a bad dictionary now, not when the archive is turned on.
    EntryCodec(compression)
    settings = ArchiverSettings(
        sequencers=parse_addresses(cluster),
        advertise=None if advertise is None else parse_reachable(advertise),
        zone=zone or "",
        machine=machine or "",
        file_bytes=file_bytes,
        block_bytes=min(file_bytes, ArchiverSettings().block_bytes),
        cut_s=cut_s,
        client=ClientSettings(cache_bytes=0, compression=compression),
    )
    address = None if listen is None else parse_server_address(listen, port_min=0)
    # Imported late because it is slow to load, and `corfu --help` loads this module.
    from corfu.archiver import server

    def work(log: ServerLog) -> int:
        try:
            keys = find_cluster_keys(key, log.write_line)
            options = server.ServerOptions(
                folder=folder, listen=address, keys=keys, settings=settings, is_open=is_open
            )
            server.serve(options, log)
        except (CorfuError, OSError) as error:
            log.write_line(f"corfu: {text_of(error)}")
            return Status.LOCAL if isinstance(error, server.StartError) else status_of(error)
        return Status.OK

    occupy_standard_streams()
    raise SilentExit(Status(run_logged(work, Status.NO)))
