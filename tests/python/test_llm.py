"""The package `distkv` with real nodes. tests/scenarios/python installs it and runs this file."""

import ast
import asyncio
import base64
import gc
import json
import os
import pickle
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest.mock import patch

import distkv
from distkv import (
    LLM,
    LoRARequest,
    NodeError,
    PoolingParams,
    RequestError,
    SamplingParams,
    StructuredOutputsParams,
)
from distkv._node import binary

sys.path.append(str(Path(__file__).resolve().parents[2] / "scripts"))
from harness.client import until
from harness.nodes import ROOT, Node, during

EXAMPLES = ROOT / "examples/offline"
EMBEDDER, RERANKER = "sentence-transformers/all-MiniLM-L6-v2", "cross-encoder/ms-marco-MiniLM-L6-v2"
MPIRUN = ["mpirun.openmpi", "--allow-run-as-root", "--oversubscribe", "--bind-to", "none"]
TINY = {
    "model_type": "qwen2",
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 8,
    "vocab_size": 260,
    "max_position_embeddings": 2048,
}
# Long enough that only a hang reaches it.
TIMEOUT_S = 300
GREEDY = SamplingParams(temperature=0, max_tokens=4, ignore_eos=True)


def setUpModule():
    global WORK, MODEL
    folder = tempfile.TemporaryDirectory()
    unittest.addModuleCleanup(folder.cleanup)
    WORK = Path(folder.name)
    # The models stay in the user's cache, and the generated cluster key does not go there.
    os.environ.setdefault("HF_HOME", str(Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), "huggingface")))
    os.environ.update(HOME=str(WORK), DISTKV_THREADS="1", DISTKV_NO_PIN="true", DISTKV_KV_TOKENS="8192")
    MODEL = synth("tiny", TINY)


def synth(name, config):
    (WORK / "config.json").write_text(json.dumps(config))
    run(binary(), "model", "synth", "--config", WORK / "config.json", "--out", WORK / name)
    return str(WORK / name)


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, cwd=WORK, check=False)
    assert done.returncode == 0, f"{command}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def nodes_of(model):
    """The process IDs of the nodes that serve a model."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            if f"--model={model}".encode() in path.read_bytes().split(b"\0"):
                found.append(int(path.parent.name))
        except OSError:
            pass
    return found


def served(test, *options, **settings):
    """A server that the package has not started."""
    return during(test, Node(*options, binary=binary(), **settings))


class Examples(unittest.TestCase):
    """With real weights, each script prints what a server replies."""

    def results(self, script, *arguments, launcher=()):
        lines = run(*launcher, sys.executable, EXAMPLES / script, *arguments).splitlines()
        self.assertGreater(len(lines), 1)
        return [tuple(map(ast.literal_eval, line.split(" -> "))) for line in lines]

    def test_generating(self):
        model, os.environ["DISTKV_BATCH_INVARIANT"] = os.environ["TEST_MODEL"], "true"
        self.addCleanup(os.environ.pop, "DISTKV_BATCH_INVARIANT")
        sizes = {"hidden_size": 576, "intermediate_size": 1536, "num_attention_heads": 9, "num_key_value_heads": 3}
        like_model = synth(
            "like-model", {**TINY, **sizes, "model_type": "llama", "head_dim": 64, "num_hidden_layers": 30}
        )
        run(sys.executable, ROOT / "scripts/random_adapter.py", like_model, WORK / "adapter")
        server = served(
            self, model, "--served-model-name=base", "--enable-lora", f"--lora-modules=tuned={WORK}/adapter"
        )

        def choice(route="/v1/completions", **body):
            return server.post(route, {"temperature": 0, **body})["choices"][0]

        completions = self.results("completion.py", model)
        self.assertIn("Paris", completions[0][1])
        for prompt, text in completions:
            self.assertEqual(text, choice(prompt=prompt, max_tokens=8)["text"])
        self.assertEqual(self.results("completion.py", model, launcher=[*MPIRUN, "-np", "2"]), completions)
        for question, text in self.results("chat.py", model):
            reply = choice("/v1/chat/completions", messages=[{"role": "user", "content": question}], max_tokens=12)
            self.assertEqual(text, reply["message"]["content"])
        schema = ast.literal_eval(
            re.search(r"SCHEMA = (.*?\n})", (EXAMPLES / "structured.py").read_text(), re.DOTALL)[1]
        )
        for prompt, text in self.results("structured.py", model):
            self.assertIn(json.loads(text)["sentiment"], ["positive", "negative"])
            self.assertEqual(text, choice(prompt=prompt, max_tokens=32, guided_json=schema)["text"])
        texts = dict(self.results("lora.py", model, WORK / "adapter"))
        self.assertNotEqual(texts["base"], texts["tuned"])
        for name, text in texts.items():
            self.assertEqual(text, choice(model=name, prompt="Once upon a time", max_tokens=8)["text"])

    def test_embedding(self):
        server = served(self, EMBEDDER)
        for text, start in self.results("embedding.py"):
            for found, expected in zip(start, server.post("/v1/embeddings", {"input": text})["data"][0]["embedding"]):
                self.assertAlmostEqual(found, expected, places=4)
        llm, texts = LLM(url=server.url), [f"text {number}" for number in range(70)]
        params = [PoolingParams(dimensions=8 + number // 50) for number in range(70)]
        vectors = [output.outputs for output in llm.embed(texts, pooling_params=params, use_tqdm=False)]
        self.assertEqual([vector.hidden_size for vector in vectors], [8] * 50 + [9] * 20)
        expected = server.post("/v1/embeddings", {"input": texts[69], "dimensions": 9})["data"][0]["embedding"]
        self.assertAlmostEqual(vectors[69].embedding[0], expected[0], places=4)

    def test_scores_and_classes(self):
        with LLM(RERANKER) as llm:
            query, documents = "Where is Berlin?", ["Cats purr.", "Berlin is in Germany."]
            scores = [output.outputs.score for output in llm.score(query, documents)]
            self.assertGreater(scores[1], scores[0] + 5)
            self.assertAlmostEqual(llm.score([query], documents[1:])[0].outputs.score, scores[1], places=3)
            self.assertEqual([output.outputs.num_classes for output in llm.classify(documents)], [1, 1])
            with self.assertRaisesRegex(ValueError, "`data_1` has 3 elements for 2"):
                llm.score([query] * 3, documents)


class Requests(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.llm = LLM(MODEL, batch_invariant=True, enforce_eager=True, enable_lora=False, cpu_offload_gb=0)
        cls.addClassCleanup(cls.llm.close)

    def one(self, prompt, **fields):
        return self.llm.generate(prompt, SamplingParams(**{**vars(GREEDY), **fields}), use_tqdm=False)[0]

    def test_the_installed_package_is_typed_and_has_its_binary(self):
        self.assertNotIn(ROOT, Path(distkv.__file__).parents)
        self.assertTrue(Path(distkv.__file__).with_name("py.typed").exists())
        self.assertEqual(Path(binary()).parent, Path(sys.executable).parent)

    def test_all_forms_of_a_prompt_give_the_same_result(self):
        first = self.one("ab")
        tokens = first.prompt_token_ids
        self.assertEqual((first.prompt, len(first.outputs[0].token_ids)), ("ab", 4))
        self.assertEqual(self.llm.get_tokenizer().encode("ab"), tokens)
        for prompt in [{"prompt": "ab"}, tokens, {"prompt_token_ids": tokens}]:
            self.assertEqual(self.one(prompt).outputs, first.outputs)
        self.assertIsNone(self.one(tokens).prompt)
        self.assertEqual(self.llm.generate([]), [])

    def test_more_prompts_than_the_queue_holds_come_back_in_order(self):
        prompts = [[1 + number % 250, 1 + number // 250] for number in range(3000)]
        params = [SamplingParams(max_tokens=1 + number % 3, ignore_eos=True) for number in range(3000)]
        outputs = self.llm.generate(prompts, params)
        self.assertEqual([output.prompt_token_ids for output in outputs], prompts)
        self.assertEqual([len(output.outputs[0].token_ids) for output in outputs], [it.max_tokens for it in params])
        self.assertEqual(len({output.request_id for output in outputs}), 3000)
        self.assertEqual(self.llm._cluster.server.call("/cluster")["requests"]["refused"], 0)

    def test_logprobs_are_the_same_in_completions_and_chats(self):
        params = SamplingParams(n=2, seed=1, max_tokens=5, ignore_eos=True, logprobs=2, prompt_logprobs=1)
        messages = [{"role": "user", "content": "Hi"}]
        (chat,) = self.llm.chat(messages, params, chat_template="{{ messages[0].content }}!")
        (plain,) = self.llm.generate(chat.prompt_token_ids, params)
        self.assertEqual(chat.prompt, "Hi!")
        self.assertEqual((chat.outputs, chat.prompt_logprobs), (plain.outputs, plain.prompt_logprobs))
        self.assertNotEqual(plain.outputs[0].token_ids, plain.outputs[1].token_ids)
        self.assertIsNone(plain.prompt_logprobs[0])
        self.assertIn(plain.prompt_token_ids[1], plain.prompt_logprobs[1])
        output = plain.outputs[1]
        self.assertEqual([next(iter(position)) for position in output.logprobs], output.token_ids)
        sampled = [position[token] for position, token in zip(output.logprobs, output.token_ids)]
        self.assertAlmostEqual(output.cumulative_logprob, sum(entry.logprob for entry in sampled))
        for position in output.logprobs:
            best_first = sorted(position.values(), key=lambda entry: -entry.logprob)
            self.assertEqual([entry.rank for entry in best_first[:2]], [1, 2])

    def test_a_character_of_several_tokens_belongs_to_the_last_one(self):
        result = self.one("a€b", prompt_logprobs=0, logprobs=True, max_tokens=2, allowed_token_ids=[0xE2])
        scored = zip(result.prompt_token_ids[1:], result.prompt_logprobs[1:])
        self.assertEqual([position[token].decoded_token for token, position in scored], ["", "", "€", "b"])
        output = result.outputs[0]
        self.assertEqual((output.text, output.token_ids, output.logprobs[0][0xE2].decoded_token), ("", [0xE2] * 2, ""))

    def test_what_scripts_read_can_be_pickled(self):
        params, config = SamplingParams(stop="x", bad_words=["y"]), self.llm.llm_engine.model_config
        self.assertEqual((params.stop, params.stop_token_ids, config.max_model_len), (["x"], [], 2048))
        for value in (params, config, self.one("a", logprobs=1), LoRARequest("a", 1, "path"), PoolingParams()):
            self.assertEqual(pickle.loads(pickle.dumps(value)), value)
        tokenizer = pickle.loads(pickle.dumps(self.llm.get_tokenizer()))
        self.assertEqual(tokenizer("abc", truncation=True, max_length=2), {"input_ids": [97, 98], "attention_mask": [1, 1]})
        self.assertEqual(tokenizer.tokenize("a <|im_end|>"), ["a", "Ġ", "<|im_end|>"])
        self.assertEqual(tokenizer.convert_tokens_to_ids(["<|im_end|>", "no token"]), [259, None])
        self.assertEqual(tokenizer.batch_decode([[97, 259], [98]], skip_special_tokens=True), ["a", "b"])
        cut = self.llm.generate("abc", GREEDY, tokenization_kwargs={"truncation": True, "max_length": 2})
        self.assertEqual(cut[0].prompt_token_ids, [98, 99])

    def test_the_output_ends_with_its_stop_token(self):
        token = self.one("ab").outputs[0].token_ids[0]
        output = self.one("ab", stop_token_ids=[token], logprobs=0).outputs[0]
        self.assertEqual((output.token_ids, output.text, len(output.logprobs)), ([token], "", 1))
        self.assertEqual((output.finish_reason, output.stop_reason), ("stop", token))
        output = self.one("ab", stop_token_ids=[65], logit_bias={65: 100}, include_stop_str_in_output=True).outputs[0]
        self.assertEqual((output.text, output.stop_reason), ("A", 65))

    def test_a_script_repeats_its_samples_but_a_call_does_not(self):
        def samples(llm, seed=None):
            outputs = llm.generate(["a"] * 40, SamplingParams(max_tokens=3, ignore_eos=True, seed=seed))
            return [tuple(output.outputs[0].token_ids) for output in outputs]

        with LLM(MODEL, batch_invariant=True) as first, LLM(MODEL, tokenizer=MODEL, batch_invariant=True) as second:
            found = samples(first)
            self.assertEqual(found, samples(second))
            self.assertGreater(len(set(found)), 30)
            self.assertNotEqual(found, samples(first))
            self.assertGreater(len(set(samples(first, seed=-1))), 30)

    def test_an_output_is_cut_at_the_end_of_the_context(self):
        for limit in (None, 100):
            output = self.one([5] * 2040, max_tokens=limit).outputs[0]
            self.assertEqual((len(output.token_ids), output.finish_reason), (8, "length"))
        with self.assertRaisesRegex(RequestError, "prompt 1: .*2048"):
            self.llm.generate([[5], [5] * 2048])

    def test_what_cannot_be_honoured_is_refused_by_name(self):
        for name, call in {
            "logprob_token_ids": lambda: self.one("a", logprob_token_ids=[1]),
            "extra_args": lambda: SamplingParams(extra_args={"a": 1}),
            "best_of": lambda: SamplingParams(best_of=2),
            "whitespace_pattern": lambda: StructuredOutputsParams(json_object=True, whitespace_pattern=" "),
            "prompt_embeds": lambda: self.one({"prompt_embeds": [0.0]}),
            "audio": lambda: self.one({"prompt": "a", "multi_modal_data": {"audio": b""}}),
            "padding": lambda: self.llm.generate("a", tokenization_kwargs={"padding": True}),
            "sampling_params": lambda: self.llm.generate(["a", "b"], [GREEDY]),
            "enable_lora": lambda: self.llm.generate("a", lora_request=LoRARequest("a", 1, "/nonexistent")),
            "chat_template_content_format": lambda: self.llm.chat([], chat_template_content_format="openai"),
            "truncation": lambda: self.llm.get_tokenizer().apply_chat_template([], truncation=True),
            "max_num_queued_reqs": lambda: LLM(MODEL, max_num_queued_reqs=4).generate("a", SamplingParams(n=8)),
            "hf_overrides": lambda: LLM(MODEL, hf_overrides=lambda config: config),
            "max_model_len": lambda: LLM(url="http://127.0.0.1:1", max_model_len=8),
        }.items():
            with self.subTest(name), self.assertRaisesRegex((ValueError, TypeError), name):
                call()

    def test_a_bad_prompt_is_found_first_or_leaves_the_finished_results(self):
        for bad in (float("nan"), None, ["a"], {"prompt": 5}):
            with self.assertRaisesRegex(TypeError, "prompt 1: "):
                self.llm.generate([[5] * 2048, bad])
        with self.assertRaisesRegex(TypeError, "conversation 0"):
            self.llm.chat("hello")
        with self.assertRaises(RequestError) as caught:
            self.llm.generate([[5]] * 2000 + [[5] * 2048], SamplingParams(max_tokens=1))
        outputs = caught.exception.outputs
        self.assertEqual((len(outputs), outputs[0].prompt_token_ids, outputs[-1]), (2001, [5], None))

    def test_an_infinite_bias_bans_a_token(self):
        token = self.one("ab").outputs[0].token_ids[0]
        self.assertNotIn(token, self.one("ab", logit_bias={token: float("-inf")}).outputs[0].token_ids)

    def test_a_tokenizer_has_the_usual_attributes_and_keeps_its_node(self):
        tokenizer = LLM(os.environ["TEST_MODEL"], log_format="json").get_tokenizer()
        gc.collect()
        self.assertEqual((tokenizer.eos_token, tokenizer.eos_token_id, tokenizer.decode(2)), ("<|im_end|>", 2, "<|im_end|>"))
        tokens = tokenizer("Hi<|im_end|>").input_ids
        self.assertEqual(tokenizer(["Hi<|im_end|>"])["input_ids"], [tokens])
        self.assertEqual(tokenizer.decode(tokens, skip_special_tokens=True, clean_up_tokenization_spaces=False), "Hi")
        self.assertEqual(tokenizer.convert_tokens_to_ids(tokenizer.special_tokens_map["pad_token"]), tokenizer.pad_token_id)
        chat = [{"role": "user", "content": "Hi"}]
        self.assertEqual(tokenizer.apply_chat_template(chat, return_dict=True).input_ids, tokenizer.apply_chat_template(chat))

    def test_a_tokenizer_keeps_its_connection_and_shares_it_with_no_other_process(self):
        tokenizer = LLM(url=served(self, MODEL).url).get_tokenizer()
        sockets, connect = [], socket.socket.connect

        def recording(opened, address):
            sockets.append(opened)
            connect(opened, address)

        with patch.object(socket.socket, "connect", recording):
            tokens = tokenizer(["a", "bc"]).input_ids
            self.assertEqual(([tokenizer.decode(one) for one in tokens], len(sockets)), (["a", "bc"], 1))
            # As after the node has closed an idle connection.
            sockets[0].shutdown(socket.SHUT_RDWR)
            self.assertEqual((tokenizer.encode("bc"), len(sockets)), (tokens[1], 2))
            self.assertEqual((pickle.loads(pickle.dumps(tokenizer)).encode("a"), len(sockets)), (tokens[0], 3))
            with patch("os.getpid", return_value=0):
                self.assertEqual((tokenizer.encode("a"), len(sockets)), (tokens[0], 4))

    def test_a_call_works_within_an_event_loop(self):
        async def in_notebook():
            return self.one("ab")

        self.assertEqual(asyncio.run(in_notebook()).outputs, self.one("ab").outputs)

    def test_a_formatted_prompt_with_an_image_equals_the_chat(self):
        golden = json.loads((ROOT / "tests/golden/vision/qwen3-vl.json").read_text())
        model = synth("vision", golden["config"])
        Path(model, "preprocessor_config.json").write_text(json.dumps(golden["processor"]))
        image, other = (b"P6 32 32 255\n" + bytes([shade]) * 3072 for shade in (0, 200))
        with LLM(model, batch_invariant=True) as llm:
            params = SamplingParams(temperature=0, max_tokens=2, ignore_eos=True, logprobs=0)
            prompt = '<|vision_start|><|image_pad|><|vision_end|>Say "{{ ü }}"\n'
            url = "data:image/png;base64," + base64.b64encode(image).decode()
            messages = [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}]
            (chat,) = llm.chat(messages, params, chat_template="{% raw %}" + prompt + "{% endraw %}")
            same, different = llm.generate(
                [{"prompt": prompt, "multi_modal_data": {"image": it}} for it in (image, other)], params
            )
        self.assertEqual((same.prompt, same.outputs), (prompt, chat.outputs))
        self.assertNotEqual(same.outputs, different.outputs)


class Lifetime(unittest.TestCase):
    def setUp(self):
        self.model = synth(self.id().split(".")[-1], TINY)
        self.addCleanup(until, "the nodes to end", lambda: not nodes_of(self.model))

    def script(self, body, *launcher):
        text = f"import sys, time\nfrom distkv import *\nmodel = {self.model!r}\n{body}"
        process = subprocess.Popen(
            [*launcher, sys.executable, "-uc", text],
            stdout=subprocess.PIPE,
            text=True,
            cwd=WORK,
            start_new_session=True,
        )
        self.addCleanup(process.communicate)
        self.addCleanup(process.kill)
        return process

    def test_an_error_at_the_start_has_the_message_of_the_node(self):
        with self.assertRaisesRegex(NodeError, "--cpu-offload-gb 4: only experts"):
            LLM(self.model, cpu_offload_gb=4)
        with self.assertRaisesRegex(NodeError, "no-such-option"):
            LLM(self.model, no_such_option=1)
        with self.assertRaisesRegex(NodeError, "/nonexistent"):
            LLM("/nonexistent")

    @patch("distkv._cluster.GPU_FILES", "/dev/null")
    @patch.dict(os.environ, CUDA_VISIBLE_DEVICES="99")
    def test_a_gpu_that_is_not_usable_is_an_error_unless_the_cpu_is_asked_for(self):
        with self.assertRaisesRegex(NodeError, "CUDA"):
            LLM(self.model)
        self.assertEqual(len(LLM(self.model, device="cpu").generate("a", GREEDY)[0].outputs[0].token_ids), 4)

    def test_the_node_ends_with_its_object_and_its_death_is_an_error(self):
        llm = LLM(self.model)
        self.assertEqual(len(nodes_of(self.model)), 1)
        del llm
        gc.collect()
        self.assertEqual(nodes_of(self.model), [])
        llm = LLM(self.model)
        os.kill(nodes_of(self.model)[0], signal.SIGKILL)
        with self.assertRaisesRegex(NodeError, "killed by SIGKILL"):
            llm.generate("a")

    def test_the_node_ends_with_a_killed_script(self):
        process = self.script("llm = LLM(model, tensor_parallel_size=2)\nprint('up')\ntime.sleep(999)")
        self.assertEqual(process.stdout.readline(), "up\n")
        self.assertEqual(len(nodes_of(self.model)), 2)
        process.kill()

    def test_ctrl_c_cancels_a_call_and_leaves_the_node(self):
        process = self.script("""
class Bar:
    def __init__(self, **_): pass
    def update(self, _): print('running')
    def close(self): pass
import signal; signal.signal(signal.SIGINT, signal.default_int_handler)
llm = LLM(model)
try:
    llm.generate(['a'] * 100_000, [SamplingParams(max_tokens=1)] + [SamplingParams(max_tokens=None, ignore_eos=True)] * 99_999, use_tqdm=Bar)
except KeyboardInterrupt:
    print(len(llm.generate('a', SamplingParams(max_tokens=3, ignore_eos=True))[0].outputs[0].token_ids))
""")
        self.assertEqual(process.stdout.readline(), "running\n")
        os.killpg(process.pid, signal.SIGINT)
        self.assertEqual((process.stdout.read().splitlines()[-1], process.wait()), ("3", 0))

    def test_forked_workers_draw_different_samples(self):
        process = self.script("""
import multiprocessing
llm = LLM(model)
def sample(_):
    return tuple(llm.generate('a', SamplingParams(max_tokens=8, ignore_eos=True))[0].outputs[0].token_ids)
with multiprocessing.get_context('fork').Pool(1, maxtasksperchild=1) as pool:
    print(len(set(pool.map(sample, range(3), 1))))
""")
        self.assertEqual(process.communicate(timeout=TIMEOUT_S)[0], "3\n")

    def test_a_stopped_node_ends_too(self):
        with LLM(self.model):
            os.kill(nodes_of(self.model)[0], signal.SIGSTOP)
        self.assertEqual(nodes_of(self.model), [])

    def test_other_ranks_run_no_finally_block(self):
        process = self.script("try:\n    LLM(model)\nfinally:\n    print('saved')", *MPIRUN, "-np", "2")
        self.assertEqual((process.communicate(timeout=TIMEOUT_S)[0], process.returncode), ("saved\n", 0))

    def adapter(self, name, seed):
        run(sys.executable, ROOT / "scripts/random_adapter.py", self.model, WORK / name, "--seed", str(seed))
        return str(WORK / name)

    def test_an_adapter_from_the_hub_is_loaded_once(self):
        repository, commit = WORK / "hub/models--lab--tuned", "1" * 40
        (repository / "refs").mkdir(parents=True)
        (repository / "refs/main").write_text(commit)
        shutil.copytree(self.adapter("published", 1), repository / "snapshots" / commit)
        environment = patch.dict(os.environ, HF_HUB_CACHE=str(WORK / "hub"), HF_HUB_OFFLINE="1")
        with environment, LLM(self.model, enable_lora=True, api_key="k") as llm:
            for client in (llm, llm, LLM(url=llm._cluster.server.url, api_key="k")):
                (output,) = client.generate("a", GREEDY, lora_request=LoRARequest("a", 1, "lab/tuned"))
                self.assertEqual(len(output.outputs[0].token_ids), 4)

    def test_adapters_follow_their_ids_their_owners_and_a_restart(self):
        def logprob(llm, *adapter):
            (output,) = llm.generate("a", SamplingParams(temperature=0, logprobs=0), lora_request=LoRARequest(*adapter))
            return output.outputs[0].cumulative_logprob

        socket = WORK / "restarted.sock"
        server = served(self, self.model, f"--uds={socket}", "--enable-lora", "--batch-invariant", host=None)
        owner, other, path = LLM(url=f"unix:{socket}"), LLM(url=f"unix:{socket}"), self.adapter("trained", 1)
        first = logprob(owner, "a", 1, path)
        self.adapter("trained", 2)
        second = logprob(owner, "a", 2, path)
        self.assertNotEqual(first, second)
        self.assertEqual(logprob(other, "a", 2, path), second)
        with self.assertRaisesRegex(RequestError, "`lora_request` 'a': "):
            logprob(other, "a", 2, self.adapter("foreign", 3))
        server.stop()
        # The client has to wait for the node.
        server.spawn()
        self.assertEqual(logprob(owner, "a", 2, path), second)

    def test_an_adapter_that_has_changed_on_disk_is_read_again(self) -> None:
        def logprob(llm: LLM) -> float:
            adapter = LoRARequest("a", 1, str(WORK / "retrained"))
            (output,) = llm.generate("a", SamplingParams(temperature=0, logprobs=0), lora_request=adapter)
            return output.outputs[0].cumulative_logprob

        with LLM(self.model, enable_lora=True, api_key="k", batch_invariant=True) as llm:
            earlier, later = (LLM(url=llm._cluster.server.url, api_key="k") for _ in range(2))
            seen = []
            for seed, client in enumerate([llm, llm, earlier, earlier, later]):
                self.adapter("retrained", seed)
                seen.append(logprob(client))
            self.assertEqual(len(set(seen)), 5)
            self.assertEqual(logprob(llm), seen[-1])
            with patch.object(llm._cluster, "_load") as load:
                logprob(llm)
            load.assert_not_called()

    def test_an_error_has_no_control_characters(self) -> None:
        with LLM(self.model, api_key="k") as llm, self.assertRaisesRegex(RequestError, r"`\\u001b\[2J`"):
            LLM("\x1b[2J", url=llm._cluster.server.url, api_key="k")

    def test_ranks_share_the_work_and_only_rank_0_goes_on(self):
        body = """
llm = LLM(model, max_num_seqs=4, {})
outputs = llm.generate([[number + 1] for number in range(200)], SamplingParams(max_tokens=16, ignore_eos=True))
cluster = llm._cluster.server.call('/cluster')
print(len(outputs), len(cluster['instances']), cluster['requests']['placed_elsewhere'] > 0)
"""
        for launcher, options in [
            ([*MPIRUN, "-np", "2"], ""),
            ([*MPIRUN, "-np", "4"], "tensor_parallel_size=2"),
            (["mpiexec.hydra", "-n", "2"], ""),
            ([], "data_parallel_size=2"),
        ]:
            with self.subTest(launcher=launcher, options=options):
                process = self.script(body.format(options), *launcher)
                self.assertEqual((process.communicate(timeout=TIMEOUT_S)[0], process.returncode), ("200 2 True\n", 0))
        self.assertEqual((WORK / ".config/distkv/cluster.key").stat().st_mode & 0o777, 0o600)

    def test_a_running_server_may_have_a_key_and_a_short_queue(self):
        server = served(self, self.model, "--api-key=secret", "--max-waiting=16", "--max-sequences=16")
        with self.assertRaisesRegex(RequestError, "API key"):
            LLM(url=server.url)
        with self.assertRaisesRegex(RequestError, "other"):
            LLM("other", url=server.url, api_key="secret")
        with LLM(url=server.url + "/v1", api_key="secret") as llm:
            self.assertEqual(len(llm.generate(["a"] * 100, GREEDY)), 100)
        self.assertIsNone(server.process.poll())


if __name__ == "__main__":
    unittest.main(buffer=True)
