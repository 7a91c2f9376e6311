"""Entry point: starts the producer and worker processes, and serves the web page."""

import asyncio
import signal
import socket
import sys
from contextlib import closing, suppress

import click
import uvicorn

import corfu

from .producer import produce
from .shop import ACTIONS, Shop
from .supervisor import NAMES, Supervisor
from .web import Site
from .worker import work


@click.command(context_settings={"show_default": True})
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=8700,
    help="Serve the page on this port; 0 picks one.",
)
@click.option("--seed", default=1, help="Generate the shop and its shoppers from this seed.")
@click.option(
    "--history", type=click.IntRange(0), default=3000, help="Append this many sessions first."
)
@click.option(
    "--rate", type=click.IntRange(0), default=60, help="Then append this many events per second."
)
@click.option("--role", type=click.Choice(NAMES), hidden=True)
def main(port: int, seed: int, history: int, rate: int, role: str | None) -> None:
    """Run a shop with live recommendations on the cluster in CORFU_CLUSTER, until Ctrl-C.

    To use a development cluster: corfu dev -- python -m examples.recommender
    """
    shop = Shop(seed)
    try:
        with suppress(KeyboardInterrupt, asyncio.CancelledError):
            asyncio.run(run_role(role, shop, history, rate) if role else serve(shop, port))
    except corfu.CorfuError as error:
        sys.exit(f"{role or 'recommender'}: {error}")


async def serve(shop: Shop, port: int) -> None:
    """Run the child processes and the web server until SIGINT or SIGTERM."""
    try:
        listener = socket.create_server(("127.0.0.1", port))
    except OSError as error:
        raise click.ClickException(f"{error.strerror}: choose another --port") from None
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with listener, closing(Supervisor()) as supervisor:
        async with corfu.connect() as log:
            for name in (*ACTIONS, "model"):
                await log.stream(name).create()  # so that it is readable while still empty
            site = Site(log, shop, supervisor)
            server = uvicorn.Server(uvicorn.Config(site.app, log_level="warning", lifespan="off"))

            def stop(*_: object) -> None:
                server.should_exit = True

            for number in (signal.SIGINT, signal.SIGTERM):
                signal.signal(number, stop)
            for name in NAMES:
                supervisor.start(name)
            following = asyncio.create_task(site.follow())
            following.add_done_callback(stop)
            click.echo(f"Open http://127.0.0.1:{listener.getsockname()[1]} (Ctrl-C stops the shop)")
            await server.serve([listener])
            following.cancel()
            await following  # re-raises its error, if that is what stopped the server


async def run_role(role: str, shop: Shop, history: int, rate: int) -> None:
    """Run as one producer or worker process until stdin closes."""
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task

    def stop() -> None:
        loop.remove_reader(sys.stdin)
        task.cancel()

    loop.add_reader(sys.stdin, stop)
    kind, number = role.split("-")
    async with corfu.connect() as log:
        if kind == "worker":
            await work(log, role)
        else:
            await produce(log, int(number), shop, history, rate)


if __name__ == "__main__":
    main()
