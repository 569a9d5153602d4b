"""The benchmarks whose load is the key-value store or a class."""
