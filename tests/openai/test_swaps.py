"""The official clients against nodes that swap models. `tests/scenarios/api-clients` starts them."""

import os
import unittest

import anthropic
import openai

ALONE = dict(entry.split("=") for entry in os.environ["DISTKV_ALONE"].split())
URLS = os.environ["DISTKV_URLS"].split()
MESSAGES = [{"role": "user", "content": "What is the capital of France?"}]


def answers(url, model):
    client = openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0)
    chat = client.chat.completions.create(model=model, messages=MESSAGES, temperature=0, logprobs=True, max_tokens=12)
    messages = anthropic.Anthropic(base_url=url, api_key="none", max_retries=0).messages
    with messages.stream(model=model, messages=MESSAGES, max_tokens=12, extra_body={"temperature": 0}) as stream:
        message = stream.get_final_message()
    logprobs = [(entry.token, entry.logprob) for entry in chat.choices[0].logprobs.content]
    return chat.model, logprobs, message.model, message.content[0].text


class Swaps(unittest.TestCase):
    def test_each_node_gives_the_answers_of_a_node_with_only_that_model(self):
        expected = {model: answers(url, model) for model, url in ALONE.items()}
        self.assertEqual(len({str(logprobs) for _, logprobs, _, _ in expected.values()}), 3)
        for url in URLS:
            listed = openai.OpenAI(base_url=f"{url}/v1", api_key="none").models.list()
            self.assertEqual({model.id for model in listed}, set(ALONE))
            for model in ALONE:
                self.assertEqual(answers(url, model), expected[model], f"{model} at {url}")


if __name__ == "__main__":
    unittest.main()
