"""Starts nodes and sends them requests, for the demo, the scenarios and the benchmarks.

    sys.path.append(str(Path(__file__).resolve().parents[1] / "scripts"))
    from harness.nodes import DEMO_MODEL, Node

    with Node(DEMO_MODEL) as debtor, Node("--no-model", "--kv-memory=1GiB", "--join", debtor.fabric):
        debtor.await_members(2)
        print(debtor.post("/v1/completions", {"prompt": "Hello"}))

The package needs only Python's standard library.
"""
