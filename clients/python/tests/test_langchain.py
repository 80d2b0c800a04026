import pytest
from langchain_core.documents import Document
from langchain_core.embeddings import DeterministicFakeEmbedding, Embeddings
from langchain_tests.integration_tests.vectorstores import VectorStoreIntegrationTests

import pgquorum
from pgquorum import errors
from pgquorum.langchain import PgquorumVectorStore


class TestStandard(VectorStoreIntegrationTests):
    @pytest.fixture
    def vectorstore(self, direct):
        store = PgquorumVectorStore(self.get_embeddings(), "langchain", client=direct)
        yield store
        store.delete(all=True)


class Compass(Embeddings):
    """Texts begin with a direction."""

    directions = {"north": [0, 1], "north-by-east": [0.1, 1], "northeast": [1, 1], "east": [1, 0]}

    def embed_query(self, text):
        return self.directions[text.split()[0]]

    def embed_documents(self, texts):
        return [self.embed_query(text) for text in texts]


TEXTS = ["north pole", "north-by-east wind", "northeast passage", "east of the zebras"]


@pytest.fixture(scope="module")
def compass(direct):
    documents = [Document(text, id=str(n), metadata={"n": n}) for n, text in enumerate(TEXTS)]
    return PgquorumVectorStore.from_documents(
        documents, Compass(), collection="compass", client=direct, text_search="english"
    )


def ids(documents):
    return "".join(document.id for document in documents)


async def test_retrievers_filter_cut_off_and_diversify(compass, direct):
    store = PgquorumVectorStore(Compass(), "compass", client=direct)
    for kind, options, expected in [
        ("similarity", {"k": 2, "filter": {"n": {"$gt": 0}}}, "12"),
        ("similarity_score_threshold", {"score_threshold": 0.7}, "012"),
        ("mmr", {"k": 2, "lambda_mult": 0.1}, "03"),
    ]:
        retriever = store.as_retriever(search_type=kind, search_kwargs=options)
        assert ids(retriever.invoke("north")) == ids(await retriever.ainvoke("north")) == expected


async def test_a_hybrid_search_finds_the_words_of_the_query(compass):
    query = "north zebra"
    assert "3" in ids(compass.similarity_search(query, k=3))
    assert "3" in ids(await compass.asimilarity_search(query, k=3))
    assert "3" not in ids(compass.similarity_search(query, k=3, text=None))


async def test_a_threshold_means_the_same_in_a_hybrid_search(compass, direct):
    plain = PgquorumVectorStore(Compass(), "compass", client=direct)
    scores = {one.id: score for one, score in plain.similarity_search_with_relevance_scores("north zebra")}
    for found in [
        compass.similarity_search_with_relevance_scores("north zebra"),
        await compass.asimilarity_search_with_relevance_scores("north zebra"),
    ]:
        assert {one.id: score for one, score in found} == scores
        assert ids(one for one, _ in found) == ids(compass.similarity_search("north zebra"))
    options = {"score_threshold": 0.5, "filter": {"n": 0}}
    retriever = compass.as_retriever(search_type="similarity_score_threshold", search_kwargs=options)
    assert [ids(retriever.invoke(query)) for query in ("north", "east")] == ["0", ""]


def test_a_row_without_an_embedding_is_found_by_its_words_and_has_no_relevance(direct, name):
    store = PgquorumVectorStore(Compass(), name, client=direct, text_search="english")
    store.add_texts(["north"], ids=["a"])
    row = {"id": "b", "embedding": None, "metadata": {"page_content": "zebra"}}
    direct.vectors.upsert(name, [row], consistency="all")
    found = store.similarity_search_with_relevance_scores("north zebra")
    assert {one.id: score for one, score in found} == {"a": 1, "b": 0}


async def test_many_texts_are_written_and_deleted_by_a_filter(gateways, name):
    async with pgquorum.AsyncClient(gateways[0]) as client:
        options = {"collection": name, "client": client, "create": {"index": {"type": "none"}}}
        numbers = [str(n) for n in range(620)]
        metadata = [{"n": n} for n in range(620)]
        embedding = DeterministicFakeEmbedding(size=3)
        store = await PgquorumVectorStore.afrom_texts(numbers, embedding, metadata, ids=numbers, **options)
        assert len(store.get_by_ids(numbers)) == 620
        await store.adelete(filter={"n": {"$gte": 2}})
        assert ids(await store.aget_by_ids(numbers)) == "01"


def test_a_read_carries_the_token_of_the_last_write_until_an_alias_is_switched(compass, direct, proxy, docs, name):
    direct.aliases.put(name, docs)
    store = PgquorumVectorStore(Compass(), name, client=pgquorum.Client(proxy.url))
    store.add_texts(["north star", "east end"], ids=["a", "a"])
    assert store.similarity_search("north") == [Document("east end", id="a")]
    assert b'"token"' in proxy.seen[-1].body
    direct.aliases.put(name, "compass")
    assert ids(store.similarity_search("north", k=1)) == "0"
    direct.aliases.delete(name)


def test_mistakes_are_refused(compass, direct):
    for call in [
        lambda: compass.delete(),
        lambda: compass.delete(["0"], filter={"n": 1}),
        lambda: compass.add_texts(["north"], [{"page_content": "would be lost"}]),
        lambda: compass.add_texts(["north"], ids=["a", "b"]),
    ]:
        with pytest.raises(ValueError):
            call()
    assert direct.vectors.count("compass") == len(TEXTS)
    with pytest.raises(errors.CollectionNotFound):
        PgquorumVectorStore(Compass(), "missing", client=direct, create=False).similarity_search("north")
