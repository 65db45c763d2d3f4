# Every default of ComputeMesh, with its unit. Override in any Dask configuration file under `computemesh:`, or by
# environment variables such as DASK_COMPUTEMESH__DRIVER__PORT=9000. computemesh-schema.yaml checks the types.
computemesh:
  driver:
    host: ""                 # address to listen on; empty: all
    port: 8790               # HTTPS and WebSocket of the driver
    scheduler-port: 8791     # the Dask scheduler's, TLS
    announce: true           # on the local network, by multicast DNS: `mesh join` finds the driver without its address
    alone: 5 minutes         # for so long the scheduler and all that runs go on without a driver that has died
    sandbox: auto            # of the scheduler: bubblewrap, landlock, seccomp, off, or auto: the best that works
    beat: 2 s                # how often an agent beats
    suspected-after: 3       # missed beats
    dead-after: 5            # missed beats
    history: 1 hour          # samples kept per node
    events-kept: 400 days    # in the journal, at most 100,000; what they add up to is kept for ever
    certificate-lifetime: 30 days   # a machine that was off for longer must join anew
    delegation-lifetime: 1 hour     # of a certificate that a task gets to use the mesh itself; it asks again in time
    token-lifetime: 1 hour
    enrol-per-minute: 20     # enrolment attempts per address
    clock-skew: 5 minutes    # largest difference between clocks at enrolment
  pools: {}                  # rules, such as gpu: "vram >= 8GB", night: "calendar('weekdays 18:00-08:00')"
  sites: {}                  # by subnet or Tailscale tag, such as london/floor2: 10.1.2.0/24; an owner's --site wins
  savings:                   # what an hour would cost elsewhere, for `mesh savings`
    kept: 1100 days          # of the ledger
    currency: USD
    core-hour: 0.04
    gpu-hour: 0.90
    gpus: {}                 # by a part of the GPU's name, such as A100: 3.0
  gates:
    battery: 60              # percent, of a node that is not on mains power
    temperature: 90          # degrees Celsius
  scores:
    cpu: 0.35
    memory: 0.25
    gpu: 0.15
    reliability: 0.15
    network: 0.10
    base: 0.8
    battery: 0.1
    idleness: 0.1
    seconds: 2.0             # penalty of the worst node against the best
  placement:
    sample: 20               # most nodes that one decision looks at
    remembered: 10000        # placements that `mesh why` can still explain
    every-task: {}           # what all tasks ask for unless they say otherwise, plain Dask's too, such as {migrate: true}
    rebalance: true          # running tasks that can move make room for those that wait, and go to much faster machines
    foreign-sampling: true   # on a foreign cluster: sample the machines through a worker plugin
  speculation:               # a task that is late runs once more on an idle machine; the first result counts
    factor: 1.5              # late is above so many times the median of its kind
    least: 500 ms            # and above this
    all-tasks: false         # those of plain Dask too, not only @mesh.task and %%mesh
  results:                   # kept on several machines, so that the loss of one makes nobody compute again
    copies: 2                # machines that have a small result; 1: none is copied unasked
    small: 1 MB              # at most
    compared: 1 GB           # largest result that is copied to be compared by a quorum's `agree` function
    worth: 100 ms            # run time at least: what is quicker is computed again sooner than copied
  agent:
    owner: null              # name in the mesh of this machine's owner, who may pause it from elsewhere; null: its user's
    sample: 1 s
    idle-after: 5 minutes    # without input, before an owner's machine is lent
    displays: null           # X displays whose input is an owner's, such as [":0"]; null: all of the machine
    capsule-spares: 1        # warm processes waiting for a capsule task
    migration: true          # let running tasks move to and from this machine, where that works (`mesh doctor`)
    follow: true             # let a large task that leaves run on before its memory has followed; false: it takes it along
    lower-priority: true     # run the worker and its tasks at low CPU and I/O priority; false: at the agent's priority
    control-groups: true     # keep tasks from the owner's way with a control group where one can be made
    upgrade: true            # let the driver change this agent's version (`mesh upgrade`)
    sandbox: auto            # how tasks are confined: bubblewrap, landlock, seccomp, off, or auto: the best that works
    guests:                  # all tasks on one machine together
      read: []               # further folders that they may read, such as /data
      write: []              # and write
      disk: 20 GB            # scratch, spilled results and temporary files
      open-files: 4096       # of one process
      processes: 2048        # threads count
  checkpoints:               # of tasks that use mesh.resume or mesh.checkpoint, and images of running tasks
    url: ""                  # a folder that all nodes share, or s3://…; empty: on the node and on one other
    disk: 2 GB               # most that one node keeps, own and others'; it counts as the guests'
    images: 20 GB            # likewise of whole processes (checkpoint="5 min"); at most half of what is free on its disk
    age: 7 days              # after that, checkpoints of which nobody has told the end are removed
  tasks:                     # what mesh.submit, mesh.map and their kin ask where nothing else is said
    executor: ""             # capsule, thread, or empty: the mesh decides
    retries: 0
  notebook:
    connect-timeout: 2 s
    progress-after: 2 s
    ship-limit: 100 MB
    ship-cache: 1 GB         # large contents kept on the mesh for further cells, in all
    output-cap: 200          # lines shown of each run when a cell has several; -1 for all
    output-cap-size: 64 kB   # likewise
    job-ttl: 7 days          # how long a named job's results stay on the mesh
    interrupt-grace: 2 s     # from the interrupt to the end of the capsule
    checkpoint: false        # keep a papermill notebook's state after its cells, to go on there when its node dies
    checkpoint-limit: 2 GB   # largest such state
    files: []                # files and folders that go along with a papermill notebook
