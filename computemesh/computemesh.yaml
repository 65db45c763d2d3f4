# Default configuration. computemesh-schema.yaml describes each key.
# Override a key in a Dask configuration file, or with a variable such as DASK_COMPUTEMESH__DRIVER__PORT=9000.
computemesh:
  log-level: info
  driver:
    host: ""
    port: 8790
    scheduler-port: 8791
    announce: true
    scheduler-orphan-timeout: 5 minutes
    lease: 3 s
    failover-timeout: 15 s
    sandbox: auto
    heartbeat-interval: 2 s
    suspected-after: 3
    dead-after: 5
    metrics-retention: 1 hour
    event-retention: 400 days
    certificate-lifetime: 30 days
    token-lifetime: 1 hour
    enrollments-per-minute: 20
    token-lockout:
      attempts: 5
      window: 5 minutes
      duration: 15 minutes
    allowed-networks: []
    max-clock-skew: 5 minutes
  clusters:
    idle-timeout: 10 minutes
    worker-idle-timeout: 2 minutes
    warm-workers: 4
    grace-period: 2 minutes
    client-grace-period: 1 hour
    max-scheduler-restarts: 3
    certificate-lifetime: 1 day
    scheduler-memory: 4 GB
    storage-limit: 20 GB
    allow-unsandboxed: false
  jobs:
    lease-timeout: 30 s
    retention: 7 days
    record-limit: 2 GB
    file-limit: 20 GB
  models:
    file-limit: 200 GB
    queue-timeout: 3 minutes
    max-group-size: 8
    max-round-trip: 20 ms
  pools: {}
  sites: {}
  savings:
    retention: 1100 days
    currency: USD
    core-hour: 0.04
    gpu-hour: 0.90
    gpus: {}
  scores:
    cpu: 0.35
    memory: 0.25
    gpu: 0.15
    reliability: 0.15
    network: 0.10
    base: 0.8
    battery: 0.1
    idleness: 0.1
    max-penalty: 2.0
  placement:
    min-battery: 60
    max-temperature: 90
    max-candidates: 20
    history-size: 10000
    task-defaults: {}
    rebalance: true
    monitor-external-workers: true
  speculation:
    factor: 1.5
    min-runtime: 500 ms
    all-tasks: false
  results:
    replicas: 2
    max-size: 1 MB
    min-runtime: 100 ms
  quorum:
    max-compare-size: 1 GB
  agent:
    owner: null
    sample-interval: 1 s
    idle-after: 5 minutes
    displays: null
    warm-processes: 1
    migration: true
    post-copy: true
    lower-priority: true
    matmul-benchmark: true
    cgroups: true
    upgrade: true
    sandbox: auto
    allow-unsandboxed: false
    models:
      server: ""
      programs: ""
      parallel: 4
      response-timeout: 15 minutes
      idle-timeout: 5 minutes
    task-variables: []
    task-limits:
      read: []
      write: []
      disk: 20 GB
      open-files: 4096
      processes: 2048
  environments:
    name: ""
    upload: []
    exclude: []
    upload-limit: 10 GB
    index-url: ""
    cache-size: 20 GB
    build-timeout: 1 hour
  workspace:
    enabled: true
    root: ""
    directories: []
    read-only-directories: []
    read-only: false
    exclude: []
    protect-sources: true
    staging-limit: 250 MB
  checkpoints:
    url: ""
    quota: 2 GB
    snapshot-quota: 20 GB
    retention: 7 days
  tasks:
    executor: ""
    retries: 0
  notebook:
    connect-timeout: 2 s
    redirect-client: true
    progress-after: 2 s
    max-input-size: 100 MB
    upload-cache-size: 1 GB
    max-output-lines: 200
    max-output-size: 64 kB
    job-ttl: 7 days
    interrupt-grace: 2 s
    checkpoint: false
    max-checkpoint-size: 2 GB
    env-vars: []
    files: []
