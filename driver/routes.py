"""The driver's URL table, which passes each handler the services that it needs."""

from __future__ import annotations

import logging
from typing import Any

from tornado import web

from computemesh.dashboard.bokeh_proxy import PLOT_LIST_ROUTE, PLOT_PAGE_ROUTE, PLOT_SOCKET_ROUTE
from computemesh.driver.api.api_keys import ApiKeyHandler, ApiKeysHandler
from computemesh.driver.api.base import MAX_BODY_SIZE, ApiHandler, NotFoundHandler
from computemesh.driver.api.certificates import (
    AuthorityHandler,
    EnrollHandler,
    OutdatedEnrollHandler,
    RenewHandler,
    RetireHandler,
    RevokeHandler,
    RotateHandler,
)
from computemesh.driver.api.clusters import (
    ClusterCredentialsHandler,
    ClusterHandler,
    ClusterLogsHandler,
    ClusterOptionsHandler,
    ClustersHandler,
)
from computemesh.driver.api.credits import (
    CreditGrantsHandler,
    CreditHistoryHandler,
    CreditSettingsHandler,
    CreditsHandler,
)
from computemesh.driver.api.drivers import DriverHandler, DriversHandler, ShutdownHandler, StepDownHandler
from computemesh.driver.api.events import AuditHandler, EventsHandler
from computemesh.driver.api.feed import FeedSocket
from computemesh.driver.api.install import InstallScriptHandler, UpgradeHandler, WheelHandler
from computemesh.driver.api.job_details import JobActionHandler, JobDetailsHandler, JobTaskDetailsHandler
from computemesh.driver.api.job_directory import JobDirectory
from computemesh.driver.api.jobs import (
    CancelJobHandler,
    JobFileHandler,
    JobHandler,
    JobLogsHandler,
    JobsHandler,
    JobSpecHandler,
    JobTasksHandler,
    RetryJobHandler,
)
from computemesh.driver.api.libraries import (
    EnvironmentHandler,
    EnvironmentsHandler,
    LibrariesHandler,
    LibraryActionHandler,
    UseEnvironmentHandler,
)
from computemesh.driver.api.metrics import MetricsHandler
from computemesh.driver.api.model_details import ModelNodesHandler
from computemesh.driver.api.models import (
    AllowModelHandler,
    CatalogHandler,
    GenerateHandler,
    ImportModelHandler,
    ModelFileHandler,
    ModelUsageHandler,
    PullModelHandler,
    RemoveModelHandler,
)
from computemesh.driver.api.nodes import (
    CordonHandler,
    DrainHandler,
    LabelHandler,
    NodeDetailsHandler,
    NodeHandler,
    NodesHandler,
    OwnerActionHandler,
    PoolsHandler,
    WakeHandler,
)
from computemesh.driver.api.openai import (
    ChatHandler,
    EmbeddingsHandler,
    ModelHandler,
    ModelsHandler,
    UnsupportedHandler,
)
from computemesh.driver.api.openapi import OpenApiHandler
from computemesh.driver.api.plans import PlansHandler, ServePlanHandler, StopPlanHandler
from computemesh.driver.api.plots import DaskPlotHandler, DaskPlotSocket, DriverPlotTickets, PlotListHandler
from computemesh.driver.api.quotas import QuotasHandler
from computemesh.driver.api.savings import SavingsHandler
from computemesh.driver.api.status import ClusterSummaryHandler, StatusHandler, ThroughputHandler
from computemesh.driver.api.tasks import (
    MigrateHandler,
    StopClusterHandler,
    TaskActionHandler,
    TaskDetailsHandler,
    TaskHistoryHandler,
    TaskQueryHandler,
)
from computemesh.driver.api.tokens import TokenHandler, TokensHandler
from computemesh.driver.api.transfers import UploadHandler
from computemesh.driver.api.websockets import AgentSocket
from computemesh.driver.api.wheels import MissingWheelsHandler, WheelDownloadHandler
from computemesh.driver.core import Driver
from computemesh.driver.dashboard.endpoint import DashboardEndpoint, LoginLinkHandler
from computemesh.driver.dashboard.page import page_routes
from computemesh.driver.deploy.installer import InstallerService
from computemesh.protocol.dashboard import (
    DETAIL_KINDS,
    JOB_ACTIONS,
    LIBRARY_ACTIONS,
    OWNER_ACTIONS,
    STOP_CLUSTER,
    TASK_ACTIONS,
)

logger = logging.getLogger(__name__)

Route = tuple[str, type[ApiHandler], dict[str, Any]]


def create_install_routes(installer: InstallerService) -> list[Route]:
    """Return the routes that need neither a certificate nor the leader's state."""
    services = {"installer": installer}
    return [(r"/install.sh", InstallScriptHandler, services), (r"/install/([\w.-]+)", WheelHandler, services)]


def create_api_application(driver: Driver, endpoint: DashboardEndpoint | None) -> web.Application:
    """Return the application for the driver's main port: the API and the dashboard."""
    events, nodes, clusters = driver.events, driver.nodes, {"clusters": driver.clusters}
    environments = {"environments": driver.environments, "libraries": driver.libraries}
    jobs = {"jobs": driver.jobs, "directory": JobDirectory(driver.jobs, driver.clusters, driver.cluster_storage)}
    node_queries = {"nodes": nodes, "allocations": driver.allocations, **jobs}
    catalog, drivers = {"catalog": driver.models}, {"drivers": driver.drivers}
    routes: list[Route] = [
        (r"/v1/openapi.json", OpenApiHandler, {}),
        (r"/v1/enroll", EnrollHandler, {}),
        (r"/v1/enrol", OutdatedEnrollHandler, {}),
        (r"/v1/renew", RenewHandler, {}),
        (r"/v1/revoke", RevokeHandler, {"agents": driver.agents, **clusters}),
        (r"/v1/ca", AuthorityHandler, {"rotation": driver.rotation}),
        (r"/v1/ca/rotate", RotateHandler, {"rotation": driver.rotation}),
        (r"/v1/ca/retire", RetireHandler, {"rotation": driver.rotation}),
        (r"/v1/tokens", TokensHandler, {"installer": driver.installer}),
        (r"/v1/tokens/([^/]+)", TokenHandler, {}),
        (r"/v1/api-keys", ApiKeysHandler, {"endpoint": endpoint}),
        (r"/v1/api-keys/([^/]+)", ApiKeyHandler, {}),
        (r"/v1/browser", LoginLinkHandler, {"events": events, "endpoint": endpoint}),
        (r"/v1/status", StatusHandler, {"versions": driver.versions, **clusters}),
        (r"/v1/summary", ClusterSummaryHandler, {"nodes": nodes, "topics": driver.topics}),
        (r"/v1/throughput", ThroughputHandler, {}),
        (r"/v1/agent", AgentSocket, {"events": events, "agents": driver.agents, **drivers}),
        (r"/v1/drivers", DriversHandler, {"events": events, **drivers}),
        (r"/v1/drivers/([^/]+)", DriverHandler, drivers),
        (r"/v1/step-down", StepDownHandler, drivers),
        (r"/v1/shutdown", ShutdownHandler, {"allocations": driver.allocations, **drivers, **clusters}),
        (r"/v1/nodes", NodesHandler, node_queries),
        (r"/v1/nodes/([^/]+)", NodeHandler, {"events": events, **node_queries}),
        (r"/v1/clusters", ClustersHandler, clusters),
        (r"/v1/clusters/([^/]+)", ClusterHandler, clusters),
        (r"/v1/clusters/([^/]+)/credentials", ClusterCredentialsHandler, clusters),
        (r"/v1/clusters/([^/]+)/logs", ClusterLogsHandler, clusters),
        (r"/v1/clusters/([^/]+)/options", ClusterOptionsHandler, clusters),
        (r"/v1/pools", PoolsHandler, {"nodes": nodes}),
        (r"/v1/(why|task)", TaskQueryHandler, {"clusters": driver.clusters}),
        (r"/v1/(placements|failures)", TaskHistoryHandler, {"clusters": driver.clusters}),
        (r"/v1/quotas", QuotasHandler, {"events": events, "clusters": driver.clusters}),
        (r"/v1/quotas/([^/]+)", QuotasHandler, {"events": events, "clusters": driver.clusters}),
        (r"/v1/events", EventsHandler, {"events": events}),
        (r"/v1/audit", AuditHandler, {"events": events}),
        (r"/v1/savings", SavingsHandler, {"usage": driver.usage, "prices": driver.prices}),
        (r"/v1/upgrade", UpgradeHandler, {"upgrades": driver.upgrades}),
        (r"/v1/environments", EnvironmentsHandler, environments),
        (r"/v1/environments/([^/]+)", EnvironmentHandler, environments),
        (r"/v1/environments/([^/]+)/use", UseEnvironmentHandler, environments),
        (r"/v1/libraries", LibrariesHandler, environments),
        (r"/v1/wheels", MissingWheelsHandler, {"wheels": driver.wheels}),
        (r"/v1/wheels/([^/]+)", UploadHandler, {"store": driver.wheels}),
        (
            r"/v1/wheels/([^/]+)/([^/]+)",
            WheelDownloadHandler,
            {"wheels": driver.wheels, "may_download": driver.may_download_wheels},
        ),
        (r"/v1/jobs", JobsHandler, jobs),
        (r"/v1/jobs/([^/]+)", JobHandler, jobs),
        (r"/v1/jobs/([^/]+)/cancel", CancelJobHandler, jobs),
        (r"/v1/jobs/([^/]+)/retry", RetryJobHandler, jobs),
        (r"/v1/jobs/([^/]+)/tasks", JobTasksHandler, jobs),
        (r"/v1/jobs/([^/]+)/logs", JobLogsHandler, jobs),
        (r"/v1/jobs/([^/]+)/spec", JobSpecHandler, jobs),
        (r"/v1/jobs/([^/]+)/files/([^/]+)", JobFileHandler, {"store": driver.jobs.files, **jobs}),
        (r"/v1/job-files/([^/]+)", UploadHandler, {"store": driver.jobs.files}),
        (r"/v1/credits", CreditsHandler, jobs),
        (r"/v1/credits/history", CreditHistoryHandler, jobs),
        (r"/v1/credits/grants", CreditGrantsHandler, jobs),
        (r"/v1/credits/settings", CreditSettingsHandler, jobs),
        (r"/v1/catalog", CatalogHandler, catalog),
        (r"/v1/catalog/usage", ModelUsageHandler, jobs),
        (r"/v1/catalog/pull", PullModelHandler, catalog),
        (r"/v1/catalog/import", ImportModelHandler, catalog),
        (r"/v1/catalog/remove", RemoveModelHandler, catalog),
        (r"/v1/catalog/allow", AllowModelHandler, catalog),
        (r"/v1/catalog/files/([^/]+)", ModelFileHandler, {"store": driver.models.files, **catalog}),
        (r"/v1/plans", PlansHandler, {"plans": driver.plans}),
        (r"/v1/plans/serve", ServePlanHandler, {"plans": driver.plans}),
        (r"/v1/plans/stop", StopPlanHandler, {"plans": driver.plans}),
        (r"/v1/generate", GenerateHandler, {"inference": driver.inference}),
        (r"/metrics", MetricsHandler, {"nodes": nodes, "usage": driver.usage, **clusters, **jobs}),
        *create_install_routes(driver.installer),
        *_build_shared_routes(driver, "/v1", "/v1"),
    ]
    return web.Application(
        [*_with_arguments(routes, auth=driver.auth), *_build_openai_routes(driver), *_build_browser_routes(driver)],
        log_function=_log_request,
        websocket_max_message_size=MAX_BODY_SIZE,
        default_handler_class=NotFoundHandler,
        default_handler_args={"auth": driver.auth},
    )


def create_dashboard_application(driver: Driver) -> web.Application:
    """Return the application for the optional port that serves only the dashboard and the OpenAI-compatible API."""
    redirect = (r"/.*", web.RedirectHandler, {"url": "/ui/", "permanent": False})
    routes = [*_build_openai_routes(driver), *_build_browser_routes(driver)]
    return web.Application([*routes, redirect], log_function=_log_request)


def _build_openai_routes(driver: Driver) -> list[Route]:
    """Return the routes that need an API key."""
    routes: list[Route] = [
        (r"/v1/models", ModelsHandler, {}),
        (r"/v1/models/(.+)", ModelHandler, {}),
        (r"/v1/chat/completions", ChatHandler, {}),
        (r"/v1/embeddings", EmbeddingsHandler, {}),
        (r"/v1/(completions|responses)", UnsupportedHandler, {}),
    ]
    return _with_arguments(routes, auth=driver.auth, inference=driver.inference, catalog=driver.models.catalog)


def _build_browser_routes(driver: Driver) -> list[Route]:
    routes = _with_arguments(_build_shared_routes(driver, "/ui", "/ui/v1"), auth=driver.auth, use_session=True)
    return [*routes, *page_routes(driver.auth.sessions, driver.auth)]


def _build_shared_routes(driver: Driver, root: str, api_root: str) -> list[Route]:
    """Return the routes that are available both with a client certificate and with a browser session."""
    events, nodes = {"events": driver.events}, {"nodes": driver.nodes}
    clusters, processes = {"clusters": driver.clusters}, {"processes": driver.processes}
    libraries = {"environments": driver.environments, "libraries": driver.libraries}
    jobs = {"jobs": driver.jobs}
    plots = clusters | {"tickets": DriverPlotTickets()}
    return [
        (rf"{root}/feed", FeedSocket, {"feed": driver.feed, **events}),
        (rf"{root}/{PLOT_LIST_ROUTE}", PlotListHandler, plots),
        (rf"{root}/{PLOT_PAGE_ROUTE}", DaskPlotHandler, plots),
        (rf"{root}/{PLOT_SOCKET_ROUTE}", DaskPlotSocket, plots | events),
        (rf"{api_root}/nodes/([^/]+)/(cordon|uncordon)", CordonHandler, nodes),
        (rf"{api_root}/nodes/([^/]+)/drain", DrainHandler, {"allocations": driver.allocations}),
        (rf"{api_root}/nodes/([^/]+)/label", LabelHandler, nodes),
        (rf"{api_root}/nodes/([^/]+)/wake", WakeHandler, {"wake_on_lan": driver.wake_on_lan}),
        (rf"{api_root}/nodes/([^/]+)/({'|'.join(OWNER_ACTIONS)})", OwnerActionHandler, nodes | events | processes),
        # The first matching route is used.
        (rf"{api_root}/migrate", MigrateHandler, clusters),
        (rf"{api_root}/{STOP_CLUSTER}", StopClusterHandler, clusters),
        (rf"{api_root}/({'|'.join(TASK_ACTIONS)})", TaskActionHandler, clusters | processes),
        (rf"{api_root}/({'|'.join(LIBRARY_ACTIONS)})", LibraryActionHandler, libraries),
        (rf"{api_root}/({'|'.join(JOB_ACTIONS)})", JobActionHandler, jobs),
        (rf"{api_root}/details/job", JobDetailsHandler, jobs),
        (rf"{api_root}/details/job-task", JobTaskDetailsHandler, jobs),
        (rf"{api_root}/details/libraries", LibrariesHandler, libraries),
        (rf"{api_root}/details/model", ModelNodesHandler, {"overview": driver.topics.models}),
        (rf"{api_root}/details/node", NodeDetailsHandler, nodes),
        (rf"{api_root}/details/({'|'.join(DETAIL_KINDS)})", TaskDetailsHandler, clusters | processes),
    ]


def _with_arguments(routes: list[Route], **arguments: object) -> list[Route]:
    return [(path, handler, services | arguments) for path, handler, services in routes]


def _log_request(handler: web.RequestHandler) -> None:
    if (status := handler.get_status()) >= 500:
        level = logging.DEBUG if status == 503 else logging.ERROR  # Clients poll during an outage.
        logger.log(level, "%s %s: %d", handler.request.method, handler.request.path, status)
