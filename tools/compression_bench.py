"""Entry point of `python -m corfu.tools.compression_bench`; see `lab/compression_bench.py`."""

from corfu.tools.lab.compression_bench import main

if __name__ == "__main__":
    main()
