"""Stores the input and output files of batch jobs."""

from __future__ import annotations

from computemesh.driver.state.file_store import UserFileStore


class JobFileStore(UserFileStore):
    """The files of the users' jobs. A node's uploads count for the user whose task it runs."""

    kind = "job-files"
    noun = "job file"
    limit_key = "jobs.file-limit"
    full_advice = "Delete finished jobs with `mesh jobs remove`"
    missing_advice = "Submit the job again"
