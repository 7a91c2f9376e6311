"""Runs `cargo fuzz` on a target: `python -m tests.fuzz.fastpath TARGET -- LIBFUZZER_OPTIONS`."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import click

from . import bodies, datagrams

FOLDER = Path(__file__).parent
ROOT = FOLDER.parents[2]
TARGETS = {"bodies": bodies, "datagrams": datagrams}


@click.command()
@click.argument("target", type=click.Choice(list(TARGETS)))
@click.argument("options", nargs=-1)
@click.option("--sanitizer", default="none", help="Build with a sanitizer; needs nightly Rust.")
@click.option("--repeat", type=click.Path(exists=True), help="Run only this saved input.")
def main(target: str, options: tuple[str, ...], sanitizer: str, repeat: str | None) -> None:
    """Fuzz TARGET until a limit in libFuzzer's OPTIONS is reached (default: forever)."""
    work = ROOT / "build/fuzz"
    corpus = work / "corpus" / target
    corpus.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(TARGETS[target].seeds()):
        (corpus / f"seed-{number}").write_bytes(seed)
    command = [
        *("cargo", "fuzz", "run", "--fuzz-dir", FOLDER, "--target-dir", work / "target"),
        *("--sanitizer", sanitizer, target, Path(repeat).resolve() if repeat else corpus, "--"),
        *(f"-artifact_prefix={work}/{target}-", f"-max_len={TARGETS[target].INPUT_BYTES_MAX}"),
        *options,
    ]
    environment = os.environ | {
        # The embedded interpreter uses this virtual environment, and no second fast path.
        "PYO3_PYTHON": os.path.realpath(sys.executable),
        "PYTHONEXECUTABLE": sys.executable,
        "PYTHONPATH": str(ROOT),
        "CORFU_FAST_PATH": "off",
    }
    os.chdir(ROOT / "corfu/fastpath")
    os.execvpe("cargo", command, environment)


if __name__ == "__main__":
    main()
