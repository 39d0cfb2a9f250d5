"""usage: pooling_sdk.py embeddings|rerank NODE SERVER. Fails unless both give the OpenAI SDK the same numbers."""

import sys

import openai

TEXTS = ["Cats sleep for most of the day.", "fn main() { println!(\"hi\"); }", "Ünïcode, 世界"]


def answers(url):
    """Of single inputs, because the last digits depend on the batch."""
    client = openai.OpenAI(base_url=f"{url.rstrip('/')}/v1", max_retries=0)
    if sys.argv[1] == "rerank":

        def rank(**body):
            return client.post("/rerank", body={"model": "m", "query": "How long do cats sleep?"} | body, cast_to=object)

        assert [it["index"] for it in rank(documents=TEXTS[::-1], top_n=1)["results"]] == [2]
        return [(it["results"], it["usage"]) for it in (rank(documents=[text]) for text in TEXTS)]
    # The SDK asks for base64 unless it is told a format.
    settings = [{"input": TEXTS[0]}, {"input": TEXTS[1:2], "encoding_format": "float"}, {"input": [101, 4937, 102]}]
    found = [client.embeddings.create(model="m", **it) for it in settings]
    assert [len(it.embedding) for it in client.embeddings.create(model="m", input=TEXTS * 100).data] == [384] * 300
    try:
        client.embeddings.create(model="m", input="word " * 2000)
        raise AssertionError("an input beyond the context was taken")
    except openai.BadRequestError:
        return [(it.data[0].embedding, it.usage) for it in found]


ours, theirs = map(answers, sys.argv[2:])
assert ours == theirs, (ours, theirs)
print("the same numbers")
