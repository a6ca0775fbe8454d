"""The folder of results. Each job has a subfolder with its output, its log, and a record once it has ended."""

import json
import tarfile
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path

from .schedule import Job, Result, State, describe, summary

OUTPUT, LOG, RECORD = "output.txt", "log.txt", "result.json"
SUMMARY, ARCHIVE = "summary.txt", "results.tar.gz"
SHOWN_LINES = 80


def replace_text(path: Path, text: str) -> None:
    """Leaves the old or the new text, whenever the process is killed."""
    partial = path.with_suffix(".partial")
    partial.write_text(text)
    partial.replace(path)


class Results:
    """Only records of the same `build` count. `export` is a folder that gets the summary and an archive of the rest."""

    def __init__(self, folder: Path, build: str, export: Path | None = None) -> None:
        self.folder, self.build, self.export = folder, build, export
        for path in filter(None, [folder, export]):
            path.mkdir(parents=True, exist_ok=True)

    def get(self, job: Job) -> Result | None:
        path = self.folder / job.name / RECORD
        record = json.loads(path.read_text()) if path.exists() else {}
        if record.get("build") != self.build:
            return None
        return Result(State(record["state"]), record["seconds"], record["why"])

    def put(self, job: Job, result: Result) -> None:
        replace_text(self.folder / job.name / RECORD, json.dumps({**asdict(result), "build": self.build}))

    def forget(self, job: Job) -> None:
        (self.folder / job.name / RECORD).unlink(missing_ok=True)

    def last_lines(self, job: Job, file: str = OUTPUT) -> list[str]:
        return (self.folder / job.name / file).read_text(errors="replace").splitlines()[-SHOWN_LINES:]

    def publish(self, jobs: Sequence[Job], reasons: Mapping[str, str]) -> str:
        """Rewrites the summary and the archive, given why each job might lack a result. Returns the summary's head."""
        results = {job.name: result for job in jobs if (result := self.get(job))}
        head = summary(results, {job.name: reasons[job.name] for job in jobs if job.name not in results})
        lines = [f"build {self.build}", head]
        for job in jobs:
            if result := results.get(job.name):
                log = self.last_lines(job, LOG) if result.state in (State.FAILED, State.TIMED_OUT) else []
                lines += ["", describe(job.name, result), *(f"    {line}" for line in [*self.last_lines(job), *log])]
        for folder in filter(None, [self.folder, self.export]):
            replace_text(folder / SUMMARY, "\n".join(lines) + "\n")
        if self.export:
            self.archive(self.export / ARCHIVE)
        return head

    def archive(self, path: Path) -> None:
        partial = path.with_suffix(".partial")
        with tarfile.open(partial, "w:gz", compresslevel=3) as archive:
            for folder in sorted(self.folder.iterdir()):
                if folder.is_dir() and folder != self.export:
                    archive.add(folder, folder.name)
        partial.replace(path)
