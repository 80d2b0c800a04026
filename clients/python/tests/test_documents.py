"""Texts that the collection embeds. The model of the tests gives equal vectors only for equal texts."""

import pytest

from pgquorum import errors
from pgquorum.langchain import EmbedderOfCollection, PgquorumVectorStore

CHEAP = {"index": {"type": "none"}, "shards": 1}


@pytest.fixture(scope="module")
def manual(direct):
    return direct.collections.put("manual", embedder={"field": "text"}, **CHEAP)["name"]


def test_a_second_put_embeds_only_what_has_changed(client, manual, name):
    first = client.documents.put(manual, name, "# A\n\nOne.\0\ud800\n\n# B\n\nTwo.")
    assert (first["passages"], first["embedded"]) == (2, 2)
    second = client.documents.put(manual, name, "# C\n\nThree.\n\n# B\n\nTwo.", metadata={"n": 1})
    assert (second["written"], second["embedded"], second["removed"]) == (2, 1, 1)
    assert list(client.documents.all(manual, prefix=name)) == [{"source": name, "passages": 2}]
    assert client.documents.delete(manual, name)["removed"] == 2


def test_a_put_is_repeated_until_it_is_done(direct, manual, name):
    text = "".join(f"# {n}\n\n{'Slow' if n == 0 else 'Quick'}.\n\n" for n in range(40))
    answer = direct.documents.put(manual, name, text, timeout_ms=15_000)
    # Only an answer that sums up several requests has written something and has no token.
    assert (answer["done"], answer["embedded"], answer["token"]) == (True, 40, None)


async def test_a_store_for_langchain_finds_the_passages_of_a_document(direct, manual, name):
    direct.documents.put(manual, name, "# Fog\n\nIt comes on little cat feet.")
    query, only = "Fog\n\nIt comes on little cat feet.", {"source": name}
    stores = [PgquorumVectorStore(EmbedderOfCollection(), manual, client=direct) for _ in range(2)]
    for found in [
        stores[0].similarity_search(query, filter=only),
        await stores[1].asimilarity_search(query, filter=only),
    ]:
        assert [(one.page_content, one.metadata["headings"]) for one in found] == [(query, ["Fog"])]
    await stores[0].aadd_texts(["added"], ids=[name])
    assert direct.vectors.get(manual, name)["metadata"] == {"text": "added"}


async def test_a_store_for_langchain_creates_a_collection_that_embeds_its_texts(direct, name):
    store = PgquorumVectorStore(EmbedderOfCollection(), name, client=direct, create=CHEAP, text_search="english")
    assert store.similarity_search("roads") == store.max_marginal_relevance_search("roads") == []
    store.add_texts(["Two roads diverged", "The fog comes"], [{"year": 1916}, {}], ids=["road", "fog"])
    assert direct.collections.get(name)["definition"]["embedder"]["field"] == "page_content"
    for kind, options in [
        ("similarity", {"k": 1}),
        ("mmr", {"k": 1}),
        ("similarity_score_threshold", {"score_threshold": 0.9999}),
    ]:
        retriever = store.as_retriever(search_type=kind, search_kwargs=options)
        for found in [retriever.invoke("Two roads diverged"), await retriever.ainvoke("Two roads diverged")]:
            assert [(one.id, one.page_content, one.metadata) for one in found] == [
                ("road", "Two roads diverged", {"year": 1916})
            ]
    with pytest.raises(errors.CollectionNotFound):
        PgquorumVectorStore(EmbedderOfCollection(), "missing", client=direct, create=False).add_texts(["a"])
