"""The models of a run: their files, and their oracles."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "scripts"))
from harness.nodes import find_binary
from oracle import Oracle
from plan import MAX_CONTEXT, Json, Plan
from processes import Node
from updates import write_updates


class Model:
    def __init__(self, name: str, plan: Plan, work: Path) -> None:
        work.mkdir(exist_ok=True)
        self.name, self.plan = name, plan
        self.path, self.draft, self.vocab = plan.write_models(work)
        if plan.guests and self.draft == self.path:
            self.draft = Path(shutil.copytree(self.path, work / "draft"))
        self.checkpoints = write_updates(plan, self.path, work)
        self.oracle = Oracle(self.checkpoints, plan, work)
        # The KV of a token, which is known once the oracle has started.
        self.token_bytes = 0
        report = subprocess.check_output([find_binary(), "model", "inspect", str(self.path), "--json"])
        self.state_bytes = int(json.loads(report)["state_bytes"] or 0)

    def start_oracle(self) -> None:
        for node in self.oracle.nodes:
            node.start([])
        view = self.view_with_head() if self.plan.head else self.oracle.node.view()
        own = view["instances"][0]
        token_bytes = view["cache"]["tiers"][0]["capacity_bytes"] // (own["blocks_total"] * own["block_tokens"])
        # The oracle's KV is f32.
        self.token_bytes = int(token_bytes) // (1 if self.plan.kv_dtype == "f32" else 2)

    def view_with_head(self) -> Json:
        """The head's KV makes a block larger than the oracle's."""
        head = self.plan.head_options(self.draft)
        options = [str(self.path), *head, "--kv-tokens", str(MAX_CONTEXT)]
        node = Node("sizes", options + self.plan.block_options(), self.oracle.work)
        try:
            node.start([])
            return node.view()
        finally:
            node.kill()

    def fragile_files(self) -> list[Path]:
        """A node opens the first two while its resident model still serves, and the draft's in the middle of the load.

        The draft's is listed three times, because few models have one.
        """
        of_draft = [self.draft / "config.json"] * self.plan.draft_model
        return [self.path / "config.json", self.path / "tokenizer.json", *of_draft * 3]

    def options(self, index: int) -> list[str]:
        return self.plan.engine_options(index, self.draft, self.token_bytes, self.state_bytes)
