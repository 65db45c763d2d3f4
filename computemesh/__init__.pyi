# lazy-loader reads these imports at run time. Each name must also be listed in __init__.py.
from .kernel.batch.handle import BatchJob as BatchJob
from .kernel.checkpoint.api import checkpoint as checkpoint
from .kernel.checkpoint.api import progress as progress
from .kernel.checkpoint.api import restore as restore
from .kernel.checkpoint.api import resume as resume
from .kernel.client.cluster import MeshCluster as MeshCluster
from .kernel.client.connection import Mesh as Mesh
from .kernel.client.connection import connect as connect
from .kernel.client.decorator import task as task
from .kernel.client.env_vars import set_env_vars as set_env_vars
from .kernel.client.futures import MeshFuture as MeshFuture
from .kernel.client.inference import embed as embed
from .kernel.client.inference import generate as generate
from .kernel.client.jobs import Job as Job
from .kernel.client.jobs import job as job
from .kernel.client.jobs import jobs as jobs
from .kernel.client.jobs import keep as keep
from .kernel.client.sql import sql as sql
from .kernel.client.submit import as_completed as as_completed
from .kernel.client.submit import cancel as cancel
from .kernel.client.submit import executions as executions
from .kernel.client.submit import gather as gather
from .kernel.client.submit import map as map  # noqa: A004
from .kernel.client.submit import nodes as nodes
from .kernel.client.submit import persist as persist
from .kernel.client.submit import submit as submit
from .kernel.client.submit import upload as upload
from .kernel.client.submit import why as why
from .kernel.integrations.concurrent import Executor as Executor
from .kernel.integrations.joblib_hook import register_joblib as register_joblib
from .kernel.magics.cell import run as run
from .kernel.magics.extension import load_ipython_extension as load_ipython_extension
from .kernel.magics.extension import unload_ipython_extension as unload_ipython_extension
from .local_mesh import LocalMesh as LocalMesh

__version__: str
