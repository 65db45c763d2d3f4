# Types, ranges and descriptions of the configuration keys. computemesh.yaml has the defaults.
#
# computemesh.config enforces this subset of JSON Schema, with these extensions:
# - An object with `properties` rejects unknown keys.
# - Bounds apply to the parsed value: seconds for `format: duration`, bytes for `format: bytes`.
# - `x-at-most` and `x-differs-from` compare a value with another key of the same section.
properties:
  computemesh:
    type: object
    properties:
      log-level:
        description: >-
          Level of the ComputeMesh loggers in the driver, the scheduler, the agent and the worker. `--log-level`
          overrides it. Dask's loggers are configured separately, with `distributed.logging`.
        enum: [debug, info, warning, error]
        x-ignore-case: true
      driver:
        description: Settings of the driver, read by `mesh up`.
        type: object
        properties:
          host:
            description: Address to listen on. An empty string means all addresses.
            type: string
          port:
            description: Port of the HTTPS and WebSocket API.
            type: integer
            minimum: 0
            maximum: 65535
          scheduler-port:
            description: TLS port of the Dask scheduler. Must differ from `port`.
            type: integer
            minimum: 0
            maximum: 65535
            x-differs-from: port
          announce:
            description: >-
              Announce the driver with multicast DNS, so that `mesh join` needs no address on the local network.
            type: boolean
          scheduler-orphan-timeout:
            description: How long a scheduler keeps running without a leader, for example after the driver has stopped. With 0, a single driver stops all clusters when it exits.
            type: [string, number]
            format: duration
            minimum: 0
          lease:
            description: How long the other drivers wait before they replace a leader that does not renew its lease.
            type: [string, number]
            format: duration
            minimum: 2
          failover-timeout:
            description: How long a driver may be offline before its schedulers restart on other drivers.
            type: [string, number]
            format: duration
            minimum: 3
          sandbox:
            description: Sandbox of the scheduler process. `auto` selects the strongest one that works.
            enum: [auto, bubblewrap, landlock, seccomp, "off", false]
          heartbeat-interval:
            description: Time between two heartbeats of an agent.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
          suspected-after:
            description: >-
              Number of missed heartbeats after which a node gets no new tasks. Must not exceed `dead-after`.
            type: integer
            minimum: 1
            x-at-most: dead-after
          dead-after:
            description: Number of missed heartbeats after which a node is declared dead and its tasks are rescheduled.
            type: integer
            minimum: 1
          metrics-retention:
            description: How long the metrics of each node are retained.
            type: [string, number]
            format: duration
            minimum: 1
          event-retention:
            description: >-
              How long events stay in the journal, which holds at most 100,000. The cluster state derived from them does
              not expire.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
          certificate-lifetime:
            description: >-
              Validity of node and user certificates. They are renewed automatically, but a machine that is offline for
              longer must join again.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
          token-lifetime:
            description: Default validity of an enrollment token.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
          enrollments-per-minute:
            description: Maximum number of enrollment attempts per minute from one address.
            type: integer
            minimum: 1
          token-lockout:
            description: Blocks tokens and login links from an address after repeated failures.
            type: object
            properties:
              attempts:
                description: Number of failed attempts that start a lockout. 0 disables the lockout.
                type: integer
                minimum: 0
                maximum: 100
              window:
                description: Time within which failed attempts are counted.
                type: [string, number]
                format: duration
                exclusiveMinimum: 0
              duration:
                description: Length of a lockout.
                type: [string, number]
                format: duration
                exclusiveMinimum: 0
          allowed-networks:
            description: >-
              Networks in CIDR notation that may connect to the driver's ports. Empty allows all. The driver's own
              machine is always allowed. A list also turns off `driver.announce`.
            type: [array, string]
            format: network
            items:
              type: string
              format: network
          max-clock-skew:
            description: Maximum difference between the clocks of the driver and an enrolling machine.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
      clusters:
        description: The lifetime and limits of the users' clusters.
        type: object
        properties:
          idle-timeout:
            description: >-
              Time after which the driver stops a cluster without clients, unfinished tasks, named jobs or datasets.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
          worker-idle-timeout:
            description: >-
              Time after which a worker without tasks or results is retired.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
          warm-workers:
            description: >-
              Number of workers that a cluster keeps while a client is connected. Other users can take their slots.
            type: integer
            minimum: 0
          grace-period:
            description: >-
              Time for which running tasks may occupy slots that another cluster is due. They are then preempted.
            type: [string, number]
            format: duration
            minimum: 0
          client-grace-period:
            description: >-
              Time for which a scheduler keeps the tasks, results and output of a client that is asleep or offline.
              Access to its workspace waits for the same time. A client waits as long for a scheduler to restart.
            type: [string, number]
            format: duration
            minimum: 0
          max-scheduler-restarts:
            description: >-
              Consecutive scheduler restarts without progress after which a client gives up the graphs that no
              scheduler has accepted. After twice as many, it gives up all unfinished tasks.
            type: integer
            minimum: 1
          certificate-lifetime:
            description: >-
              Validity of the certificates within a cluster. They are renewed automatically.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
          scheduler-memory:
            description: >-
              Memory limit of each scheduler. A scheduler that exceeds it is restarted. It also applies to each
              environment build on the driver.
            type: [string, number]
            format: bytes
            exclusiveMinimum: 0
          storage-limit:
            description: >-
              Space on the driver for the graphs and staged files of each user's named jobs and published datasets.
            type: [string, number]
            format: bytes
            exclusiveMinimum: 0
          allow-unsandboxed:
            description: >-
              Whether several users may have clusters although the driver's machine cannot isolate their schedulers.
            type: boolean
      jobs:
        description: Settings of the queue for batch jobs, read on the driver.
        type: object
        properties:
          lease-timeout:
            description: >-
              Time without a heartbeat after which a node's tasks are requeued. Use several times
              `driver.heartbeat-interval`.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
          retention:
            description: How long a finished job is kept, with its results, logs and files.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
          record-limit:
            description: Space per user for payloads, results and logs in the state store.
            type: [string, number]
            format: bytes
            minimum: 0
          file-limit:
            description: Disk space per user for input and output files.
            type: [string, number]
            format: bytes
            minimum: 0
      models:
        description: Settings for language models, read on the driver.
        type: object
        properties:
          file-limit:
            description: Disk space for the files of all models.
            type: [string, number]
            format: bytes
            minimum: 0
          queue-timeout:
            description: >-
              How long `mesh generate` and the OpenAI-compatible API wait for a free slot. Use more than
              `clusters.grace-period`. Batch jobs wait without a limit.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
          max-group-size:
            description: The largest number of nodes among which `mesh models plan` and `serve` divide one model.
            type: integer
            minimum: 1
            maximum: 32
          max-round-trip:
            description: >-
              The longest measured round trip between the head of a split model and another member. Each token takes
              several round trips to each member.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
      pools:
        description: >-
          Membership rules by pool name, such as `gpu: "vram >= 8GB"` or `night: "calendar('weekdays 18:00-08:00')"`.
        type: object
        additionalProperties: {type: string}
      sites:
        description: >-
          Subnets or Tailscale tags by site name, such as `london/floor2: 10.1.2.0/24`. `mesh join --site` takes
          precedence.
        type: object
        additionalProperties: {type: [string, array], items: {type: string}}
      savings:
        description: Reference prices with which `mesh savings` values the used capacity.
        type: object
        properties:
          retention:
            description: How long usage records are retained.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
          currency:
            description: Currency of the prices.
            type: string
          core-hour:
            description: Price of one CPU core for one hour.
            type: number
            minimum: 0
          gpu-hour:
            description: Price of one GPU for one hour, unless `gpus` lists its model.
            type: number
            minimum: 0
          gpus:
            description: >-
              Hourly prices by a substring of the GPU name, such as `A100: 3.0`.
            type: object
            additionalProperties: {type: number, minimum: 0}
      scores:
        description: >-
          Node ranking. The score is the weighted sum of `cpu`, `memory`, `gpu`, `reliability` and `network`. It is
          multiplied by an availability factor, the weighted sum of `base`, `battery` and `idleness`. The weights of
          each group should add up to 1.
        type: object
        properties:
          cpu:
            description: Weight of free CPU capacity in the score.
            type: number
            minimum: 0
            maximum: 1
          memory:
            description: Weight of free memory in the score.
            type: number
            minimum: 0
            maximum: 1
          gpu:
            description: Weight of free GPU memory in the score.
            type: number
            minimum: 0
            maximum: 1
          reliability:
            description: >-
              Weight of reliability, the fraction of availability periods that ended as planned, in the score.
            type: number
            minimum: 0
            maximum: 1
          network:
            description: Weight of network latency and throughput in the score.
            type: number
            minimum: 0
            maximum: 1
          base:
            description: Constant term of the availability factor.
            type: number
            minimum: 0
            maximum: 1
          battery:
            description: Weight of the battery charge in the availability factor.
            type: number
            minimum: 0
            maximum: 1
          idleness:
            description: Weight of the CPU fraction that the owner leaves unused in the availability factor.
            type: number
            minimum: 0
            maximum: 1
          max-penalty:
            description: Seconds added to the estimated start time of a task on a node with the worst possible score.
            type: number
            minimum: 0
      placement:
        description: Selection of a node for each task, read by the driver and the scheduler.
        type: object
        properties:
          min-battery:
            description: Minimum charge, in percent, at which a node on battery power gets tasks.
            type: number
            minimum: 0
            maximum: 100
          max-temperature:
            description: Maximum temperature, in degrees Celsius, at which a node gets tasks.
            type: number
            exclusiveMinimum: 0
          max-candidates:
            description: Maximum number of nodes compared in one placement decision.
            type: integer
            minimum: 1
          history-size:
            description: Number of recent placement decisions that `mesh why` can explain.
            type: integer
            minimum: 1
          task-defaults:
            description: >-
              Default requirements and options of all tasks, including plain Dask tasks, such as `{migrate: true}`.
            type: object
            format: task-options
          rebalance:
            description: Migrate running tasks to free capacity for waiting tasks, or to use a much faster node.
            type: boolean
          monitor-external-workers:
            description: On an external Dask cluster, collect machine metrics with a worker plugin.
            type: boolean
      speculation:
        description: >-
          Speculative execution. A straggler gets a duplicate attempt on an idle node, and the first result is used.
        type: object
        properties:
          factor:
            description: A task is a straggler once its runtime exceeds this multiple of the median of similar tasks.
            type: number
            minimum: 1
          min-runtime:
            description: Minimum runtime before a task can be a straggler.
            type: [string, number]
            format: duration
            minimum: 0
          all-tasks:
            description: Also duplicate plain Dask tasks, not only those from `@mesh.task` and `%%mesh`.
            type: boolean
      results:
        description: Automatic replication of small results, which avoids recomputing them when a node is lost.
        type: object
        properties:
          replicas:
            description: Number of nodes that store each result. 1 disables automatic replication.
            type: integer
            minimum: 1
          max-size:
            description: Maximum size of a result that is replicated automatically.
            type: [string, number]
            format: bytes
            minimum: 0
          min-runtime:
            description: >-
              Minimum runtime of a task whose result is replicated automatically. Shorter tasks are cheaper to
              recompute.
            type: [string, number]
            format: duration
            minimum: 0
      quorum:
        description: Comparison of the results of a task that runs on several nodes.
        type: object
        properties:
          max-compare-size:
            description: Maximum size of a result that is transferred for comparison by an `agree` function.
            type: [string, number]
            format: bytes
            minimum: 0
      agent:
        description: Settings of the node agent, read by `mesh join`.
        type: object
        properties:
          owner:
            description: >-
              Mesh user who owns this machine and may pause it remotely. `null` means the name of the local user.
            type: [string, "null"]
          sample-interval:
            description: Time between two samples of the machine's metrics.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
          idle-after:
            description: >-
              Time without keyboard or mouse input before the machine is shared, unless a policy sets `idle-after`.
            type: [string, number]
            format: duration
            minimum: 0
          displays:
            description: X displays to monitor for input, such as `[":0"]`. `null` means all displays.
            type: [array, "null"]
            items: {type: string, format: x-display}
          warm-processes:
            description: Number of idle processes that the process executor starts in advance.
            type: integer
            minimum: 0
          migration:
            description: >-
              Allow running tasks to migrate to and from this node. `mesh doctor` checks whether the node supports it.
            type: boolean
          post-copy:
            description: Let a large task that leaves this node resume before all of its memory is transferred.
            type: boolean
          lower-priority:
            description: Run the worker and its tasks at low CPU and I/O priority instead of the agent's priority.
            type: boolean
          matmul-benchmark:
            description: Measure the GFLOP/s that `mesh nodes` shows, when the node is available and runs no tasks.
            type: boolean
          cgroups:
            description: Limit tasks with a cgroup if the agent can create one.
            type: boolean
          upgrade:
            description: Allow `mesh upgrade` to change the version of this agent.
            type: boolean
          sandbox:
            description: Sandbox of the worker and its tasks. `auto` selects the strongest one that works.
            enum: [auto, bubblewrap, landlock, seccomp, "off", false]
          allow-unsandboxed:
            description: >-
              Accept work even if no sandbox can hide this account's files. Setting `sandbox` to `seccomp` or `off` has
              the same effect.
            type: boolean
          models:
            description: How this node runs language models.
            type: object
            properties:
              server:
                description: >-
                  The URL of the owner's Ollama server, such as `http://127.0.0.1:11434`. If empty, the agent runs
                  Ollama in a sandbox.
                type: string
              programs:
                description: A directory that is searched for Ollama and llama.cpp before `PATH`.
                type: string
              parallel:
                description: >-
                  Requests that run at once, at most one per slot. Each needs memory for its context in every loaded
                  model.
                type: integer
                minimum: 1
                maximum: 256
              response-timeout:
                description: >-
                  Time without a token after which an attempt fails. It includes loading the model and reading the
                  prompt.
                type: [string, number]
                format: duration
                exclusiveMinimum: 0
              idle-timeout:
                description: Time without a request after which a model is unloaded.
                type: [string, number]
                format: duration
                exclusiveMinimum: 0
          task-variables:
            description: Names of further environment variables that tasks inherit. Proxy settings are always inherited.
            type: [string, array]
            items: {type: string}
          task-limits:
            description: File access and resource limits of the tasks on this node.
            type: object
            properties:
              read:
                description: Additional directories that tasks may read, as absolute paths.
                type: [string, array]
                format: absolute-path
                items: {type: string, format: absolute-path}
              write:
                description: Additional directories that tasks may write to, as absolute paths.
                type: [string, array]
                format: absolute-path
                items: {type: string, format: absolute-path}
              disk:
                description: Total disk space for working directories, spilled results and temporary files.
                type: [string, number]
                format: bytes
                exclusiveMinimum: 0
              open-files:
                description: Maximum number of open files per process.
                type: integer
                minimum: 1
              processes:
                description: Maximum total number of processes and threads.
                type: integer
                minimum: 1
      environments:
        description: How the packages of a notebook are reproduced on nodes and for its scheduler.
        type: object
        properties:
          name:
            description: >-
              The named environment of this process's clusters (see `mesh env`). If empty, they get the packages of this
              interpreter.
            type: string
          upload:
            description: >-
              Packages that a client always sends as wheels, so that nodes never look for them on an index. Patterns
              such as `acme-*` are allowed.
            type: [string, array]
            items: {type: string}
          exclude:
            description: Packages that a client leaves out of its environment. Patterns such as `jupyter*` are allowed.
            type: [string, array]
            items: {type: string}
          upload-limit:
            description: Disk space per user for uploaded wheels, read on the driver.
            type: [string, number]
            format: bytes
            minimum: 0
          index-url:
            description: >-
              The only package index that a node or the driver uses for builds. If empty, the machine's pip and uv
              settings apply. Build scripts of users can read credentials in this URL.
            type: string
          cache-size:
            description: >-
              Disk space for environments and downloads, read on each node and on the driver. Environments in use are
              never removed. A build is cancelled if it alone exceeds both this size and 1 GB.
            type: [string, number]
            format: bytes
            minimum: 0
          build-timeout:
            description: Time after which a node or the driver cancels the build of an environment.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
      workspace:
        description: The directories that a client shares with its cluster. The client reads them when it connects.
        type: object
        properties:
          enabled:
            description: Whether tasks run in the client's working directory. If false, they run in scratch directories that are discarded.
            type: boolean
          root:
            description: The project directory. By default, the nearest directory that contains `.meshignore`, `.git` or `pyproject.toml`, or else the working directory. A home directory is shared only if it is named here.
            type: string
          directories:
            description: Further directories to share.
            type: [array, string]
            items: {type: string}
          read-only-directories:
            description: Further directories that tasks can only read.
            type: [array, string]
            items: {type: string}
          read-only:
            description: Whether all shared directories are read-only.
            type: boolean
          exclude:
            description: Paths to hide, in the syntax of `.gitignore`. They apply after those in `.meshignore`.
            type: [array, string]
            items: {type: string}
          protect-sources:
            description: Whether existing source files and notebooks are read-only for tasks.
            type: boolean
          staging-limit:
            description: Total size of the files that are copied for named jobs and for nodes that cannot mount the workspace. Smaller files come first.
            type: [string, number]
            format: bytes
            minimum: 0
      checkpoints:
        description: >-
          Storage of checkpoints (`mesh.checkpoint`, `mesh.resume`) and process snapshots, read on each node.
        type: object
        properties:
          url:
            description: >-
              Directory shared by all nodes, or an fsspec URL such as `s3://bucket/path`. If empty, a checkpoint is
              stored on the task's node and on one other node.
            type: [string, "null"]
            format: fsspec-url
          quota:
            description: >-
              Disk space per node for checkpoints, including replicas. It counts toward `agent.task-limits.disk`.
            type: [string, number]
            format: bytes
            minimum: 0
          snapshot-quota:
            description: Disk space per node for process snapshots. They use at most half of the free space.
            type: [string, number]
            format: bytes
            minimum: 0
          retention:
            description: Age at which the checkpoints of a task that never reported completion are deleted.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
      tasks:
        description: Default options of `mesh.submit`, `mesh.map` and related functions, read by the client.
        type: object
        properties:
          executor:
            description: Executor that runs a task. An empty string selects it automatically.
            enum: ["", thread, process]
          retries:
            description: Number of retries after a task raises an exception.
            type: integer
            minimum: 0
      notebook:
        description: Settings of the client, the `%%mesh` magic and the papermill engine.
        type: object
        properties:
          connect-timeout:
            description: Timeout for connecting to the mesh.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
          redirect-client:
            description: Whether `Client()` and `get_client()` use the mesh while the IPython extension is loaded.
            type: boolean
          progress-after:
            description: Delay before a `%%mesh` cell, or a cell that waits for Dask, shows its progress. -1 disables the display.
            type: [string, number]
            format: duration
            minimum: -1
          max-input-size:
            description: Maximum size of the variables and files sent with one cell or upload.
            type: [string, number]
            format: bytes
            minimum: 0
          upload-cache-size:
            description: Total size of the large inputs that stay on the mesh for later cells.
            type: [string, number]
            format: bytes
            minimum: 0
          max-output-lines:
            description: Maximum number of output lines shown per run of a cell with several runs. -1 shows all lines.
            type: integer
            minimum: -1
          max-output-size:
            description: Maximum size of the output shown per run of a cell with several runs.
            type: [string, number]
            format: bytes
            minimum: 0
          job-ttl:
            description: How long the results of a named job stay on the mesh.
            type: [string, number]
            format: duration
            exclusiveMinimum: 0
          interrupt-grace:
            description: Time between interrupting a task and killing its process. Nodes also read this key.
            type: [string, number]
            format: duration
            minimum: 0
          checkpoint:
            description: Checkpoint a papermill notebook between cells, so that it resumes if its node is lost.
            type: boolean
          max-checkpoint-size:
            description: Maximum size of a notebook checkpoint.
            type: [string, number]
            format: bytes
            minimum: 0
          env-vars:
            description: >-
              Names or patterns, such as `AWS_*`, of the client's environment variables to set for its tasks.
            type: [string, array]
            items: {type: string}
          files:
            description: Files and directories to upload with a papermill notebook.
            type: [string, array]
            items: {type: string}
