"""LangChain's and Cohere's clients against a node with three models. `tests/scenarios/api-clients` starts it."""

import os
import re
import unittest
import urllib.request
from typing import Final

import cohere
from langchain_cohere import CohereRerank
from langchain_core.vectorstores import InMemoryVectorStore
from langchain_openai import ChatOpenAI, OpenAIEmbeddings
from pydantic import SecretStr

URL: Final = os.environ["DISTKV_URL"]
KEY: Final = SecretStr("none")
DOCUMENTS: Final = [
    "The lighthouse of Port Ellery is painted green.",
    "Port Ellery has a fish market on Saturdays.",
    "The keeper of the lighthouse has a dog named Biscuit.",
    "Sourdough needs a starter of flour and water.",
    "The ferry to Marrow Island leaves at seven in the morning.",
    "Marrow Island has no cars.",
    "A violin has four strings.",
]
# Each with the document that answers it, and a word of the answer.
QUESTIONS: Final = [
    ("When does the ferry to Marrow Island leave?", 4, "seven"),
    ("What is the name of the keeper's dog?", 2, "Biscuit"),
]
# With this example, the small chat model repeats its document, and each token leads by far more than CPUs round differently.
EXAMPLE: Final = [
    ("user", "The bakery of Dunmore opens at six.\n\nWhen does the bakery of Dunmore open?"),
    ("assistant", "The bakery of Dunmore opens at six."),
]


class Retrieval(unittest.TestCase):
    def test_langchain_answers_from_documents(self) -> None:
        # With the check, LangChain would send the token ids of OpenAI's tokenizer.
        embedder = OpenAIEmbeddings(model="embedder", base_url=f"{URL}/v1", api_key=KEY, check_embedding_ctx_length=False)
        reranker = CohereRerank(model="reranker", base_url=URL, cohere_api_key=KEY, top_n=1)
        chat = ChatOpenAI(model="chat", base_url=f"{URL}/v1", api_key=KEY, temperature=0, max_completion_tokens=24)
        retriever = InMemoryVectorStore.from_texts(DOCUMENTS, embedder).as_retriever(search_kwargs={"k": 3})
        for question, index, word in QUESTIONS:
            [best] = reranker.compress_documents(retriever.invoke(question), question)
            self.assertEqual(best.page_content, DOCUMENTS[index])
            self.assertIn(word, chat.invoke([*EXAMPLE, ("user", f"{best.page_content}\n\n{question}")]).text)
        with urllib.request.urlopen(f"{URL}/metrics") as response:
            loads = re.findall(r"^model_loads_total\S* (\d+)$", response.read().decode(), re.MULTILINE)
        self.assertEqual(loads, ["1"] * 3, "no model is swapped")

    def test_both_clients_of_cohere_rerank(self) -> None:
        query = "When does the ferry leave?"
        new = cohere.ClientV2("none", base_url=URL).rerank(model="reranker", query=query, documents=DOCUMENTS, top_n=3)
        scores = [result.relevance_score for result in new.results]
        self.assertEqual((new.results[0].index, len(scores), scores), (4, 3, sorted(scores, reverse=True)))
        objects = [{"text": text} for text in DOCUMENTS]
        old = cohere.Client("none", base_url=URL).rerank(
            model="reranker", query=query, documents=objects, return_documents=True
        )
        self.assertEqual([result.index for result in old.results[:3]], [result.index for result in new.results])
        self.assertEqual([it.document and it.document.text for it in old.results], [DOCUMENTS[it.index] for it in old.results])

    def test_a_request_to_the_wrong_model_names_the_right_route(self) -> None:
        with self.assertRaisesRegex(cohere.BadRequestError, "use /v1/chat/completions"):
            cohere.ClientV2("none", base_url=URL).rerank(model="chat", query="a", documents=["b"])


if __name__ == "__main__":
    unittest.main()
