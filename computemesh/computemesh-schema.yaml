properties:
  computemesh:
    type: object
    additionalProperties: false
    properties:
      driver:
        type: object
        additionalProperties: false
        properties:
          host: {type: string}
          port: {type: integer}
          scheduler-port: {type: integer}
          alone: {type: string}
          sandbox: {type: [string, boolean]}
          beat: {type: string}
          suspected-after: {type: integer}
          dead-after: {type: integer}
          history: {type: string}
          events-kept: {type: string}
          certificate-lifetime: {type: string}
          delegation-lifetime: {type: string}
          token-lifetime: {type: string}
          enrol-per-minute: {type: integer}
          clock-skew: {type: string}
          announce: {type: boolean}
      pools:
        type: object
        additionalProperties: {type: string}
      sites:
        type: object
        additionalProperties: {type: [string, array]}
      savings:
        type: object
        additionalProperties: false
        properties:
          kept: {type: string}
          currency: {type: string}
          core-hour: {type: number}
          gpu-hour: {type: number}
          gpus:
            type: object
            additionalProperties: {type: number}
      gates:
        type: object
        additionalProperties: false
        properties:
          battery: {type: number}
          temperature: {type: number}
      scores:
        type: object
        additionalProperties: false
        properties:
          cpu: {type: number}
          memory: {type: number}
          gpu: {type: number}
          reliability: {type: number}
          network: {type: number}
          base: {type: number}
          battery: {type: number}
          idleness: {type: number}
          seconds: {type: number}
      placement:
        type: object
        additionalProperties: false
        properties:
          sample: {type: integer}
          remembered: {type: integer}
          every-task: {type: object}
          rebalance: {type: boolean}
          foreign-sampling: {type: boolean}
      speculation:
        type: object
        additionalProperties: false
        properties:
          factor: {type: number}
          least: {type: string}
          all-tasks: {type: boolean}
      results:
        type: object
        additionalProperties: false
        properties:
          copies: {type: integer, minimum: 1}
          small: {type: string}
          compared: {type: string}
          worth: {type: string}
      agent:
        type: object
        additionalProperties: false
        properties:
          owner: {type: [string, "null"]}
          sample: {type: string}
          idle-after: {type: string}
          displays: {type: [array, "null"], items: {type: string}}
          capsule-spares: {type: integer}
          migration: {type: boolean}
          follow: {type: boolean}
          lower-priority: {type: boolean}
          control-groups: {type: boolean}
          upgrade: {type: boolean}
          sandbox: {type: [string, boolean]}
          guests:
            type: object
            additionalProperties: false
            properties:
              read: {type: [array, string]}
              write: {type: [array, string]}
              disk: {type: [string, integer]}
              open-files: {type: integer}
              processes: {type: integer}
      checkpoints:
        type: object
        additionalProperties: false
        properties:
          url: {type: string}
          disk: {type: [string, integer]}
          images: {type: [string, integer]}
          age: {type: string}
      tasks:
        type: object
        additionalProperties: false
        properties:
          executor: {type: string}
          retries: {type: integer}
      notebook:
        type: object
        additionalProperties: false
        properties:
          connect-timeout: {type: string}
          progress-after: {type: string}
          ship-limit: {type: string}
          ship-cache: {type: [string, integer]}
          output-cap: {type: integer}
          output-cap-size: {type: [string, integer]}
          job-ttl: {type: string}
          interrupt-grace: {type: string}
          checkpoint: {type: boolean}
          checkpoint-limit: {type: [string, integer]}
          files: {type: [string, array]}
