"""Answers questions about a folder of Markdown files, with a small model that runs on the processor.

    pip install ./clients/python onnxruntime "tokenizers>=1" huggingface_hub
    python clients/python/examples/answer_questions.py docs/concepts "When do two writes conflict?"

It writes the paragraphs that are new into the collection `paragraphs`, and deletes those that are gone. For each
question it prints the three paragraphs that fit best, by meaning and by words, with their sources. To get an answer
in free words, give them to a language model.
"""

import argparse
import hashlib
import re
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import onnxruntime  # type: ignore[import-untyped]
from huggingface_hub import hf_hub_download
from numpy.typing import NDArray
from tokenizers import Tokenizer, Truncation

import pgquorum

MODEL = "Xenova/all-MiniLM-L6-v2"
COLLECTION = "paragraphs"


class Model:
    dimension = 384

    def __init__(self) -> None:
        tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
        tokenizer.truncation, tokenizer.padding = Truncation(256), None
        self._tokenizer = tokenizer.compile()
        options = onnxruntime.SessionOptions()
        # Threads that spin while they wait would slow down a cluster on the same machine.
        options.add_session_config_entry("session.intra_op.allow_spinning", "0")
        self._session = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"), options)

    def embed(self, text: str) -> NDArray[np.float32]:
        """The mean of the vectors of all model tokens, with the length 1."""
        ids = np.array([self._tokenizer.encode(text).ids])
        inputs = {"input_ids": ids, "attention_mask": np.ones_like(ids), "token_type_ids": np.zeros_like(ids)}
        mean = self._session.run(None, inputs)[0][0].mean(axis=0)
        return np.asarray(mean / np.linalg.norm(mean), np.float32)


def paragraphs_in(folder: Path) -> Iterator[dict[str, str]]:
    """The prose of all files, without code and tables. Each item of a list is a paragraph."""
    for file in sorted(folder.rglob("*.md")):
        heading = file.stem
        prose = re.sub(r"```.*?```", "", file.read_text(encoding="utf-8"), flags=re.DOTALL)
        for block in re.split(r"\n\s*\n|\n(?=- )", prose):
            text = " ".join(re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", block).replace("**", "").split()).removeprefix("- ")
            if text.startswith("#"):
                heading = text.lstrip("# ")
            elif len(text) > 60 and not text.startswith("|"):
                yield {"file": file.relative_to(folder).as_posix(), "heading": heading, "text": text}


def load(client: pgquorum.Client, model: Model, folder: Path) -> None:
    client.collections.put(COLLECTION, model.dimension, text_search={"field": "text", "language": "english"})
    # The id is a hash of the content, so a second run embeds only what has changed.
    wanted = {hashlib.sha256(repr(one).encode()).hexdigest()[:32]: one for one in paragraphs_in(folder)}
    if not wanted:
        raise SystemExit(f"{folder} has no Markdown files with text")
    stored = {row["id"] for row in client.vectors.all(COLLECTION, include=[], limit=1000)}
    new = [id for id in wanted if id not in stored]
    embeddings = [model.embed(f"{wanted[id]['heading']}. {wanted[id]['text']}") for id in new]
    # At `all`, every node has the rows when the call returns, so any of them can answer the questions.
    client.vectors.upload(COLLECTION, new, embeddings, [wanted[id] for id in new], consistency="all", progress=True)
    gone = sorted(stored - wanted.keys())
    for at in range(0, len(gone), 1000):
        client.vectors.delete_all(COLLECTION, gone[at : at + 1000], consistency="all")


def answer(client: pgquorum.Client, model: Model, question: str) -> str:
    matches = client.vectors.search(COLLECTION, model.embed(question), text=question, k=3)["matches"]
    found = ["{text} ({file}: {heading})".format_map(match["metadata"]) for match in matches]
    return "\n".join(textwrap.fill(one, 100, initial_indent="- ", subsequent_indent="  ") for one in found)


def main(folder: Path, questions: Sequence[str]) -> None:
    model = Model()
    with pgquorum.Client() as client:
        load(client, model, folder)
        for question in questions:
            print(f"{question}\n{answer(client, model, question)}\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Answers questions about a folder of Markdown files.")
    parser.add_argument("folder", type=Path)
    parser.add_argument("questions", nargs="+")
    main(**vars(parser.parse_args()))
