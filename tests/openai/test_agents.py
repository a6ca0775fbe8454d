"""Conversations in the request shapes of coding agents, against a running server. tests/scenarios/api-clients runs it.

`Replay` needs a model with the toy tokenizer and --trust-request-chat-template; `RealWeights` one that calls tools.
"""

import json
import os
import secrets
import unittest
from pathlib import Path

import anthropic
import openai
from pydantic import BaseModel

URL = os.environ.get("DISTKV_URL", "http://127.0.0.1:8000").rstrip("/")
MODEL = os.environ.get("DISTKV_MODEL", "")
CLAUDE = anthropic.Anthropic(base_url=URL, api_key="none", max_retries=0)
OPENAI = openai.OpenAI(base_url=URL + "/v1", api_key="none", max_retries=0)

TEMPLATES = [Path(__file__).with_name(name) for name in ("tools.jinja", "strict.jinja")]
# The toy tokenizer's EOS. The replays bring their own assistant turns.
END_AT_ONCE = {"257": 100}
PNG = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAAAAAA6fptVAAAACklEQVR4nGNoAAAAggCBd81ytgAAAABJRU5ErkJggg=="
INSTRUCTIONS = "You maintain a tide table. Read a file before you change it, and run the tests afterwards.\n" * 6
PATH = {"type": "object", "properties": {"path": {"type": "string"}}, "required": ["path"]}


def text(value, kind="text"):
    return {"type": kind, "text": value}


def user(*content):
    return {"role": "user", "content": list(content)}


def assistant(*content):
    return {"role": "assistant", "content": list(content)}


def claude_code_turns():
    """What each turn appends to `messages`."""

    def use(number, name="Read", **arguments):
        return {"type": "tool_use", "id": f"toolu_{number:024}", "name": name, "input": arguments}

    def result(number, content, **more):
        return {"type": "tool_result", "tool_use_id": f"toolu_{number:024}", "content": content, **more}

    def system(*content):
        return {"role": "system", "content": list(content)}

    thinking = {"type": "thinking", "thinking": "The table comes first.", "signature": ""}
    image = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": PNG}}
    notes = {"type": "document", "source": {"type": "text", "media_type": "text/plain", "data": "Dover is an hour late."}}
    found = {"type": "tool_reference", "tool_name": "mcp__tides__height"}
    return [
        [user(text("<system-reminder>No tasks.</system-reminder>"), text("Fix it.")), system(text("cwd: /src"))],
        [assistant(thinking, text("I will look."), use(1, path="table.py")), user(result(1, "HOURS = 25"))],
        [assistant(use(2, path="a.py"), use(3, path="b.py")), user(result(3, "b = 2"), result(2, [text("a = 1")]))],
        [assistant(use(4, path="chart.png")), user(result(4, [image])), system(text("A file has changed."))],
        [assistant(use(5)), user(result(5, "path is missing", is_error=True))],
        [assistant(use(6, "ToolSearch", query="tide")), user(result(6, [found]))],
        [assistant(use(7, "mcp__tides__height")), user(result(7, "5 m"), text("[Interrupted]"), text("Use Calais."))],
        [assistant({"type": "redacted_thinking", "data": "AAAA"}, text("Done.")), user(notes, text("Read this."))],
        [assistant(thinking), user(image, text("And this?")), user(text("Never mind the picture."))],
        [assistant(text("Fixed.")), system({"type": "tool_addition", "tool": {"type": "tool_reference", "name": "Read"}})],
        [user(text("Summarize our work.")), assistant(text("Summary:"))],
    ]


def codex_turns():
    """What each turn appends to `input`."""

    def message(role, *content):
        return {"type": "message", "role": role, "content": list(content)}

    def call(number, arguments, name="exec_command", **more):
        return {"type": "function_call", "call_id": f"call_{number}", "name": name, "arguments": arguments, **more}

    def output(number, value, kind="function_call_output"):
        return {"type": kind, "call_id": f"call_{number}", "output": value}

    def says(role, value):
        return message(role, text(value, "output_text" if role == "assistant" else "input_text"))

    reasoning = {"type": "reasoning", "summary": [], "content": [text("Look first.", "reasoning_text")]}
    patch = {"type": "custom_tool_call", "call_id": "call_5", "name": "apply_patch", "input": "*** Begin\n+a\n*** End"}
    search = {"type": "tool_search_call", "call_id": "call_8", "execution": "client", "arguments": {"query": "goal"}}
    goals = {"type": "namespace", "name": "goals", "description": "Goals", "tools": [{"type": "function", "name": "get"}]}
    return [
        [says("developer", "The sandbox is read-only."), says("user", "cwd: /src"), says("user", "Fix it.")],
        [reasoning, says("assistant", "I will look."), call(1, '{"path": "table.py"}'), output(1, "HOURS = 25")],
        [call(2, '{"path": "a.py"}'), call(3, '{"path": "b.py"}'), output(2, "a = 1"), output(3, "b = 2")],
        [call(4, '{"path": "cha'), output(4, "the arguments are not valid JSON")],
        [patch, output(5, "applied", "custom_tool_call_output")],
        [call(6, "", "height", namespace="mcp__tides"), output(6, "5 m")],
        [call(7, "{}"), output(7, [{"type": "input_image", "image_url": "data:image/png;base64," + PNG}])],
        [says("assistant", "Done."), says("developer", "The sandbox is now writable."), says("user", "Go on.")],
        [search, {"type": "tool_search_output", "call_id": "call_8", "execution": "client", "tools": [goals]}],
        [{"type": "web_search_call", "status": "completed", "action": {"query": "tides"}}, says("user", "Thanks.")],
        [{"type": "reasoning", "summary": [], "encrypted_content": "AAAA"}, says("user", "Summarize our work.")],
    ]


class Replay(unittest.TestCase):
    def replay(self, turns, send):
        """`send` takes the history and the extra fields, and returns the prompt's tokens and how many were cached."""
        for template in TEMPLATES:
            extra = {"chat_template": template.read_text(), "cache_salt": secrets.token_hex(), "logit_bias": END_AT_ONCE}
            history, previous = [], 0
            for number, turn in enumerate(turns):
                history += turn
                tokens, cached = send(history, extra)
                where = f"turn {number} with {template.name}"
                self.assertGreater(tokens, previous, where)
                self.assertGreaterEqual(cached, 0.9 * previous, where)
                previous = tokens

    def test_claude_code(self):
        tools = [
            {"name": "Read", "description": "Reads a file.", "input_schema": PATH},
            {"name": "ToolSearch", "description": "Loads tools.", "input_schema": {"type": "object"}},
            {"name": "mcp__tides__height", "input_schema": {"type": "object"}, "defer_loading": True},
            {"type": "web_search_20250305", "name": "web_search"},
        ]

        def send(history, extra):
            billing = text(f"x-anthropic-billing-header: cc_version=2.1.0.{secrets.token_hex(2)}; cc_entrypoint=cli;")
            # The cache breakpoint moves to the last block in every turn.
            last = history[-1]["content"]
            last = {**history[-1], "content": [*last[:-1], {**last[-1], "cache_control": {"type": "ephemeral"}}]}
            with CLAUDE.messages.stream(
                model=MODEL,
                max_tokens=32000,
                system=[billing, text(INSTRUCTIONS)],
                messages=[*history[:-1], last],
                tools=tools,
                thinking={"type": "adaptive"},
                extra_body={**extra, "context_management": {"edits": []}, "output_config": {"effort": "high"}},
            ) as stream:
                usage = stream.get_final_message().usage
            return usage.input_tokens + usage.cache_read_input_tokens, usage.cache_read_input_tokens

        self.replay(claude_code_turns(), send)

    def send_as_codex(self, items, extra, **more):
        grammar = 'start: "*** Begin" LF ("+" /(.*)/ LF)+ "*** End"\n%import common.LF\n'
        tools = [
            {"type": "function", "name": "exec_command", "description": "Runs it.", "strict": False, "parameters": PATH},
            {"type": "custom", "name": "apply_patch", "format": {"type": "grammar", "syntax": "lark", "definition": grammar}},
            {"type": "namespace", "name": "mcp__tides", "description": "", "tools": [{"type": "function", "name": "height"}]},
            {"type": "tool_search", "execution": "client", "parameters": {"type": "object"}},
            {"type": "web_search"},
        ]
        events = OPENAI.responses.create(
            model=MODEL,
            instructions=INSTRUCTIONS,
            input=items,
            tools=tools,
            reasoning={"summary": "auto"},
            include=["reasoning.encrypted_content"],
            prompt_cache_key="thread",
            stream=True,
            extra_body=extra,
            **more,
        )
        *_, last = events
        self.assertEqual(last.type, "response.completed")
        usage = last.response.usage
        return last.response.id, usage.input_tokens, usage.input_tokens_details.cached_tokens

    def test_codex(self):
        self.replay(codex_turns(), lambda history, extra: self.send_as_codex(history, extra, store=False)[1:])

    def test_previous_response_id(self):
        # For each salt: how many items have been sent, and the last response.
        responses = {}

        def send(history, extra):
            sent, previous = responses.get(extra["cache_salt"], (0, None))
            response, tokens, cached = self.send_as_codex(history[sent:], extra, previous_response_id=previous)
            responses[extra["cache_salt"]] = (len(history), response)
            self.assertEqual(tokens, self.send_as_codex(history, {**extra, "cache_salt": "whole"}, store=False)[1])
            return tokens, cached

        self.replay(codex_turns(), send)


class Address(BaseModel):
    city: str
    country: str


class Person(BaseModel):
    name: str
    address: Address


class Parcel(BaseModel):
    recipient: Person
    kilograms: int


class RealWeights(unittest.TestCase):
    """A tool with a nested schema is called with non-ASCII names, with and without a grammar.

    The model writes most letters as escapes and gets many wrong, under transformers too. It can spell these.
    """

    QUESTION = "Send a parcel of 3 kilograms to Anna Müller in Köln, Germany."
    EXPECTED = Parcel(recipient=Person(name="Anna Müller", address=Address(city="Köln", country="Germany")), kilograms=3)

    def check(self, call):
        for strict in (False, True):
            with self.subTest(strict=strict):
                tool = {"name": "send_parcel", "description": "Send a parcel to a person.", "strict": strict}
                name, arguments = call(tool, [{"role": "user", "content": self.QUESTION}])
                self.assertEqual((name, Parcel.model_validate(arguments)), ("send_parcel", self.EXPECTED))

    def test_chat(self):
        def call(tool, messages):
            tools = [{"type": "function", "function": {**tool, "parameters": Parcel.model_json_schema()}}]
            completion = OPENAI.chat.completions.create(model=MODEL, messages=messages, tools=tools, temperature=0)
            [call] = completion.choices[0].message.tool_calls
            return call.function.name, json.loads(call.function.arguments)

        self.check(call)

    def test_responses(self):
        def call(tool, messages):
            tools = [{"type": "function", **tool, "parameters": Parcel.model_json_schema()}]
            [call] = OPENAI.responses.create(model=MODEL, input=messages, tools=tools, temperature=0).output
            return call.name, json.loads(call.arguments)

        self.check(call)

    def test_messages(self):
        def call(tool, messages):
            tools = [{**tool, "input_schema": Parcel.model_json_schema()}]
            request = {"model": MODEL, "max_tokens": 32000, "messages": messages, "tools": tools}
            with CLAUDE.messages.stream(**request, extra_body={"temperature": 0}) as stream:
                [call] = stream.get_final_message().content
            return call.name, call.input

        self.check(call)


if __name__ == "__main__":
    unittest.main()
