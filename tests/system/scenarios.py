"""Notebooks for `test_differential`. The body of each function is one cell, and its last line is the compared value.

Each starts in an empty project directory, after `SETUP`.
"""

SETUP = """
import glob, json, os, shutil, subprocess
from pathlib import Path
import dask, dask.array as da, dask.bag as db, dask.dataframe as dd, numpy as np, pandas as pd
from dask.distributed import Client, Lock, as_completed, get_client, wait, worker_client
client = Client(n_workers=2, threads_per_worker=1, dashboard_address=None)
table = pd.DataFrame({"key": list("abcd") * 250, "x": np.arange(1000), "y": np.arange(1000) % 7 / 2})
"""


def csv_glob():
    os.mkdir("data")
    for key, group in table.groupby("key"):
        group.to_csv(f"data/{key}.csv", index=False)
    frame = dd.read_csv("data/*.csv", blocksize=2000)
    frame[frame.y > 1].repartition(npartitions=3).to_csv("out/part-*.csv", index=False)
    frame.groupby("key").x.sum().compute().sort_index().to_dict()


def csv_single_file():
    dd.from_pandas(table, 5).to_csv("all.csv", single_file=True, index=False)
    pd.read_csv("all.csv").x.tolist() == list(range(1000))


def csv_compressed():
    table.to_csv("in.csv.gz", index=False, compression={"method": "gzip", "mtime": 0})
    len(dd.read_csv("in.csv.gz", blocksize=None)), float(dask.delayed(pd.read_csv)("in.csv.gz").y.sum().compute())


def parquet_round_trip():
    dd.from_pandas(table, 4).to_parquet("out")
    frame = dd.read_parquet("out", calculate_divisions=True)
    len(frame), frame.divisions, int(frame[frame.key == "b"].x.sum().compute()), frame.loc[10:12].x.compute().tolist()


def parquet_partitioned():
    dd.from_pandas(table, 2).to_parquet("out", partition_on=["key"], write_metadata_file=True)
    frame = dd.read_parquet("out", filters=[("key", "==", "c")], columns=["x"])
    int(frame.x.sum().compute()), len(dd.read_parquet("out"))


def parquet_overwrite():
    totals = []
    for factor in (1, 2, 3):
        dd.from_pandas(table.assign(x=table.x * factor), 4 - factor).to_parquet("out", overwrite=True)
        totals.append(int(dd.read_parquet("out").x.sum().compute()))
    totals


def parquet_arrow_filesystem():
    dd.from_pandas(table, 4).to_parquet("out")
    frame = dd.read_parquet(os.path.abspath("out"), filesystem="arrow")
    int(frame[frame.y > 1].x.sum().compute()), len(frame)


def shuffle_and_merge():
    table.to_parquet("left.parquet")
    table.groupby("key").y.mean().rename("mean").reset_index().to_csv("right.csv", index=False)
    merged = dd.read_parquet("left.parquet").repartition(npartitions=4).merge(dd.read_csv("right.csv"), on="key")
    sizes = dd.read_parquet("left.parquet").repartition(npartitions=4).shuffle("key").groupby("key").size()
    merged.compute().sort_values("x")["mean"][500:504].round(6).tolist(), sizes.compute().sort_index().to_dict()


def json_lines():
    db.from_sequence(range(100), npartitions=4).map(lambda i: json.dumps({"i": i})).to_textfiles("log/*.json")
    db.read_text("log/*.json").map(json.loads).pluck("i").sum().compute(), len(dd.read_json("log/*.json", lines=True))


def zarr_read():
    import zarr

    zarr.save("in.zarr", np.arange(1, 101))
    int(da.from_zarr("in.zarr").sum().compute())


def zarr_write():
    import zarr

    da.arange(10_000, chunks=1000).reshape(100, 100).to_zarr("out.zarr")
    int(zarr.open("out.zarr")[:].sum()), int(da.from_zarr("out.zarr")[50:].sum().compute())


def zarr_sparse():
    import zarr

    array = zarr.create_array("in.zarr", shape=(40,), chunks=(10,), dtype="i8", fill_value=7, zarr_format=2)
    array[10:20] = 1
    int(da.from_zarr("in.zarr").sum().compute())


def numpy_files():
    da.to_npy_stack("stack", da.arange(60, chunks=20))
    np.save("big.npy", np.arange(2_000_000))
    mapped = client.submit(lambda: int(np.load("big.npy", mmap_mode="r")[::1000].sum())).result()
    int(da.from_npy_stack("stack").sum().compute()), mapped


def numpy_memmap_regions():
    np.lib.format.open_memmap("out.npy", "w+", "i8", (8, 4096)).flush()

    def fill(row):
        array = np.load("out.npy", mmap_mode="r+")
        array[row] = row
        array.flush()

    for row in range(8):
        client.submit(fill, row).result()
    np.load("out.npy").sum(axis=1).tolist()


def hdf5_read():
    import h5py

    with h5py.File("in.h5", "w") as file:
        file.create_dataset("x", data=np.arange(500_000), chunks=(10_000,), compression="gzip")

    def read(start):
        with h5py.File("in.h5") as file:
            return int(file["x"][start : start + 100_000].sum())

    client.gather(client.map(read, range(0, 500_000, 100_000)))


def hdf5_write():
    import h5py

    def write(index):
        with Lock("hdf5"), h5py.File("all.h5", "a") as file:
            file[str(index)] = np.full(1000, index)

    client.gather(client.map(write, range(6)))
    with h5py.File("all.h5") as file:
        sums = {name: int(file[name][:].sum()) for name in sorted(file)}
    os.remove("all.h5")  # Its bytes depend on the order of the tasks.
    sums


def images():
    from PIL import Image

    os.makedirs("small")
    for index in range(6):
        Image.fromarray(np.full((64, 64), 40 * index, "uint8")).save(f"{index}.png")

    def shrink(path):
        with Image.open(path) as image:
            image.resize((8, 8)).save(f"small/{path}")
            return int(np.asarray(image).mean())

    db.from_sequence(sorted(glob.glob("*.png"))).map(shrink).compute()


def matplotlib_figure():
    def plot(name):
        from matplotlib.figure import Figure

        figure = Figure(figsize=(2, 2))
        figure.subplots().plot([1, 4, 2])
        figure.savefig(name)
        return os.path.getsize(name) > 1000

    client.submit(plot, "figure.png").result()


def xarray_zarr():
    import xarray as xr

    values = da.arange(2400.0, chunks=600).reshape(24, 100)
    xr.Dataset({"t": (("time", "x"), values)}).to_zarr("out.zarr", consolidated=False)
    float(xr.open_zarr("out.zarr", consolidated=False).t.mean("time").sum())


def xarray_netcdf():
    import xarray as xr

    for year in range(3):
        dataset = xr.Dataset({"t": ("time", np.arange(10.0) + year)}, {"time": np.arange(10) + 10 * year})
        dataset.to_netcdf(f"{year}.nc", engine="h5netcdf")
    with xr.open_mfdataset("*.nc", engine="h5netcdf", parallel=True) as dataset:
        mean = float(dataset.t.mean())
        (dataset * 2).to_netcdf("out.nc", engine="h5netcdf")
    with xr.open_dataset("out.nc", engine="h5netcdf") as written:
        total = float(written.t.sum())
    for name in glob.glob("*.nc"):
        os.remove(name)  # The bytes depend on the order of the tasks.
    mean, total


def sklearn_search():
    import joblib
    from sklearn.datasets import load_iris
    from sklearn.model_selection import GridSearchCV
    from sklearn.svm import SVC

    with joblib.parallel_config(backend="dask"):
        search = GridSearchCV(SVC(), {"C": [0.1, 1, 10]}, cv=3, n_jobs=-1).fit(*load_iris(return_X_y=True))
    search.best_params_, round(float(search.best_score_), 6)


def sklearn_saved_model():
    import joblib
    from sklearn.linear_model import LinearRegression

    table.to_csv("train.csv")

    def train():
        data = pd.read_csv("train.csv")
        joblib.dump(LinearRegression().fit(data[["x"]].to_numpy(), 2 * data.x + 1).coef_.round(6), "model.joblib")

    client.submit(train).result()
    joblib.load("model.joblib").tolist()


def xgboost_training():
    import xgboost.dask

    table.assign(label=table.x > 500).to_parquet("train.parquet")
    frame = dd.read_parquet("train.parquet").repartition(npartitions=4)
    matrix = xgboost.dask.DaskDMatrix(client, frame[["x", "y"]], frame.label)
    model = xgboost.dask.train(client, {"objective": "binary:logistic"}, matrix, num_boost_round=5)
    predicted = xgboost.dask.predict(client, model, frame[["x", "y"]]).compute().to_numpy()
    bool(predicted[0] < 0.5 < predicted[-1]), len(predicted)


def pytorch_data_loader():
    os.mkdir("samples")
    for index in range(8):
        np.save(f"samples/{index}.npy", np.full(4, index, "f4"))

    def train():
        import torch

        class Samples(torch.utils.data.Dataset):
            def __len__(self):
                return len(os.listdir("samples"))

            def __getitem__(self, index):
                return np.load(f"samples/{index}.npy")

        # A worker of a LocalCluster would spawn the processes, which cannot import a class of the notebook.
        loader = torch.utils.data.DataLoader(Samples(), batch_size=2, num_workers=2, multiprocessing_context="fork")
        sums = [float(batch.sum()) for batch in loader]
        torch.save(sums, "sums.pt")
        return torch.load("sums.pt")

    sums = client.submit(train).result()
    os.remove("sums.pt")  # It contains a random ID.
    sums


def sqlite_writers():
    import sqlite3
    from contextlib import closing

    def insert(index):
        for step in range(5):
            with closing(sqlite3.connect("runs.db", timeout=120)) as database, database:
                database.execute("create table if not exists runs (i)")
                database.execute("insert into runs values (?)", (5 * index + step,))

    client.gather(client.map(insert, range(4)))
    with closing(sqlite3.connect("runs.db")) as database:
        summary = database.execute("select count(*), sum(i) from runs").fetchone()
    os.remove("runs.db")  # Its bytes depend on the order of the tasks.
    summary


def appended_log():
    def log(index):
        with open("log.txt", "a") as file:
            file.write(f"{index}\n")

    client.gather(client.map(log, range(30)))
    Path("log.txt").write_text("".join(sorted(Path("log.txt").read_text().splitlines(True))))


def changed_input():
    seen = []
    for text in ("one", "two", "six", "", "a longer text"):
        Path("in.txt").write_text(text)
        seen += client.gather([client.submit(Path("in.txt").read_text, pure=False) for _ in range(4)])
    seen


def file_management():
    def organize():
        Path("a/b").mkdir(parents=True)
        Path("a/b/ü x.txt").write_text("1")
        shutil.copytree("a", "c")
        os.rename("c/b", "c/d")
        shutil.copy2("c/d/ü x.txt", "copy.txt")
        os.chmod("copy.txt", 0o750)
        shutil.rmtree("a")
        return sorted(str(path) for path in Path().rglob("*")), os.path.exists("a"), os.access("copy.txt", os.X_OK)

    client.submit(organize).result()


def temporary_files():
    def publish():
        import tempfile

        with tempfile.TemporaryDirectory() as scratch, tempfile.TemporaryFile(dir=".") as unnamed:
            Path(scratch, "x").write_text("scratch")
            unnamed.write(Path(scratch, "x").read_bytes())
            unnamed.seek(0)
            with tempfile.NamedTemporaryFile(dir=".", delete=False) as file:
                file.write(unnamed.read())
        os.replace(file.name, "final.txt")

    client.submit(publish).result()
    Path("final.txt").read_text()


def shell_commands():
    Path("words.txt").write_text("b\nc\na\n")
    client.submit(subprocess.check_output, "sort words.txt > sorted.txt && wc -l < sorted.txt", shell=True).result()


def local_module():
    Path("scenario_helpers.py").write_text("def scale(x):\n    return 3 * x\n")

    def call(x):
        import scenario_helpers

        return scenario_helpers.scale(x)

    client.gather(client.map(call, range(3)))


def symbolic_links():
    os.mkdir("real")
    Path("real/a.txt").write_text("a")
    os.symlink("real", "relative")
    os.symlink(os.path.abspath("real/a.txt"), "absolute")
    client.submit(lambda: (Path("relative/a.txt").read_text(), Path("absolute").read_text(), os.getcwd())).result()


def missing_file():
    error = client.submit(Path("absent.csv").read_text).exception()
    type(error).__name__, str(error), client.submit(os.path.exists, "/absent/file").result()


def nested_tasks():
    def count(name):
        return len(Path(name).read_text())

    def total():
        with worker_client() as inner:
            return sum(inner.gather(inner.map(count, glob.glob("*.txt"))))

    for index in range(4):
        Path(f"{index}.txt").write_text("x" * index)
    futures = client.map(abs, client.scatter([-1, -2]))
    wait(futures)
    client.submit(total).result(), sorted(future.result() for future in as_completed(futures)), get_client() is client
