"""The manual's repair of split keys. It must be right for sinks and for views."""

from importlib.resources import files


def repair_split_keys(topic: str) -> None:
    page = files("raftlog").joinpath("docs/reference/records-reference.md").read_text("utf-8")
    script = page.partition("### Repair split keys")[2].split("```")[1].removeprefix("python")
    exec(script.replace("orders", topic), {})
