"""The commands of `bench.py`. Each has `add_options(parser)` and `run(options)`, and its docstring is its help."""
