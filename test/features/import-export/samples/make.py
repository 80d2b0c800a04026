"""Writes the files of this folder. It needs numpy, pandas, pyarrow and polars."""
import datetime as dt
from decimal import Decimal

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq

matrix = np.array([[0.5, -1, 2], [1.5, 0, 0.25]])
for name, kind in {"f2": "<f2", "f4": "<f4", "f8": "<f8", "big-f2": ">f2", "big-f4": ">f4"}.items():
    np.save(f"{name}.npy", matrix.astype(kind))
np.save("fortran.npy", np.asfortranarray(matrix))
np.save("pickled.npy", pd.Series(list(matrix)).to_numpy())
np.save("flat.npy", matrix.ravel())
np.save("ids.npy", np.array(["a", "bé😀"]))
np.save("long-ids.npy", np.array([2**63 - 1, 2, 3]))
np.savez("arrays.npz", matrix)

frame = pd.DataFrame({"id": ["a", "b"], "title_vector": list(matrix.astype("f4")), "year": [1999, 2024]})
frame.to_parquet("pandas.parquet")
frame.to_csv("pandas.csv")
frame.assign(title_vector=frame.title_vector.map(list)).to_csv("scalars.tsv", sep="\t", index=False)
frame.to_json("pandas.ndjson.gz", orient="records", lines=True, compression={"method": "gzip", "mtime": 0})
pd.concat([frame[["id", "year"]], pd.DataFrame(matrix)], axis=1).to_csv("wide.csv", index=False)
pd.DataFrame({"embedding": [np.ones(1536)]}).to_csv("shortened.csv", index=False)
pl.DataFrame({"id": ["a", "b"], "title_vector": matrix.astype("f4"), "year": [1999, 2024]}).write_parquet(
    "polars.parquet"
)

types = {
    "id": pa.array([2**63 - 1, 2]),
    "emb": pa.array([list(matrix[0].astype("f2")), None], pa.list_(pa.float16())),
    "large": pa.array([2**64 - 1, None], pa.uint64()),
    "at": pa.array([dt.datetime(1969, 12, 31, 23, 59, 59, 123456), None], pa.timestamp("us", "UTC")),
    "day": pa.array([dt.date(2024, 2, 29), None]),
    "price": pa.array([Decimal("12345678901234567890.12"), Decimal("-0.05")], pa.decimal128(22, 2)),
    "author": pa.array([{"name": "Ada", "ids": [2**60 + 1], "home": {"city": None}}, None]),
    "tags": pa.array([["x", "y"], []]),
    "counts": pa.array([[("x", 1)], []], pa.map_(pa.string(), pa.int32())),
    "kind": pa.array(["one", "one"]).dictionary_encode(),
    "bytes": pa.array([b"\x00\xff", None]),
    "score": pa.array([float("nan"), 0.5]),
}
pq.write_table(pa.table(types), "types.parquet", compression="zstd", store_schema=False)

rows = 1200
pages = pa.table(
    {
        "embedding": pa.array([[n, 1, 2, 3] for n in range(rows)], pa.list_(pa.float32(), 4)),
        "note": [None if n % 3 == 0 else f"n{n % 7}" for n in range(rows)],
        "parts": [None if n % 5 == 0 else [{"n": n % 9}] * (n % 4) for n in range(rows)],
    }
)
small = {"data_page_size": 200, "write_batch_size": 50, "write_statistics": False, "store_schema": False}
pq.write_table(pages, "pages.parquet", use_dictionary=["note"], **small)
pq.write_table(pages, "groups.parquet", row_group_size=300, data_page_version="2.0", compression="gzip", **small)
