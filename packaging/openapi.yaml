openapi: 3.1.0
info:
  title: Quorate REST API
  version: "0.2.0"
  license: {name: MIT or Apache-2.0, identifier: MIT OR Apache-2.0}
  description: |
    Every agent serves this API on `restapi.listen`. It is a superset of Patroni's REST API.

    Reads need no credentials. Changes need those of `restapi.authentication`, if it is set, and are subject to `restapi.allowlist` and
    `restapi.verify_client`. With `verify_client: required`, every connection needs a client certificate.

    A request body is a JSON object of at most 4 MiB with a `Content-Length`. Messages and errors are a line of text or a short HTML page.
    As in Patroni, most lines of text are sent as `text/html`. Later versions may add fields to responses.

    A `GET` of an unknown path is treated as a health check. Any other unknown operation returns 501. While a Raft node waits for its first
    majority, `/liveness` returns 200 and every other path 503 without a body.
servers:
- url: "{scheme}://{address}"
  variables:
    scheme: {default: http, enum: [http, https]}
    address: {default: "127.0.0.1:8008"}
security: []
tags:
- {name: health, description: Checks for load balancers and Kubernetes}
- {name: status, description: The state of a member and of the cluster}
- {name: configuration, description: The dynamic and the local configuration}
- {name: operations, description: "Restarts, switchovers, upgrades, backups and restores"}
- {name: internal, description: Requests that agents and routers send}
- {name: ui, description: The status page}

paths:
  /:
    get:
      operationId: getRoot
      tags: [health]
      summary: The health check `primary`
      responses:
        "200": {$ref: "#/components/responses/CheckPassed"}
        "503": {$ref: "#/components/responses/CheckFailed"}
    head:
      operationId: headRoot
      tags: [health]
      summary: The health check `primary`, without a body
      responses:
        "200": {$ref: "#/components/responses/Passed"}
        "503": {$ref: "#/components/responses/Failed"}
    options:
      operationId: optionsRoot
      tags: [health]
      summary: The health check `primary`, without a body
      responses:
        "200": {$ref: "#/components/responses/Passed"}
        "503": {$ref: "#/components/responses/Failed"}

  /{condition}:
    parameters:
    - name: condition
      in: path
      required: true
      description: |
        | Condition | Holds on |
        |---|---|
        | `primary`, `master`, `read-write` | the holder of the leader lock, if its role is primary |
        | `leader` | the holder of the leader lock, including a standby leader and a node that is not yet promoted |
        | `standby-leader`, `standby_leader` | the leader of a standby cluster |
        | `replica` | a running replica without the `noloadbalance` tag |
        | `read-only` | the leader, or a node that passes `replica` |
        | `sync`, `synchronous` | a synchronous standby that passes `replica` |
        | `quorum` | a quorum standby that passes `replica` |
        | `async`, `asynchronous` | any other node that passes `replica` |
        | `read-only-sync`, `read-only-synchronous` | the leader, or a node that passes `sync` |
        | `read-only-quorum` | the leader, or a node that passes `quorum` |
        | `health` | a node whose PostgreSQL is running |
      schema:
        type: string
        enum: [primary, master, read-write, leader, standby-leader, standby_leader, replica, read-only, sync, synchronous, quorum, async,
          asynchronous, read-only-sync, read-only-synchronous, read-only-quorum, health]
    - $ref: "#/components/parameters/Lag"
    - name: replication_state
      in: query
      description: For `replica`, the required `replication_state`.
      schema: {type: string, examples: [streaming]}
    - name: tags
      in: query
      description: Each `tag_KEY=VALUE` requires a configured tag. The checks for the primary and the leader ignore tags.
      style: form
      explode: true
      schema: {type: object, propertyNames: {pattern: ^tag_}, additionalProperties: {type: string}}
    get:
      operationId: getHealthCheck
      tags: [health]
      summary: A health check
      responses:
        "200": {$ref: "#/components/responses/CheckPassed"}
        "503": {$ref: "#/components/responses/CheckFailed"}
    head:
      operationId: headHealthCheck
      tags: [health]
      summary: A health check without a body
      responses:
        "200": {$ref: "#/components/responses/Passed"}
        "503": {$ref: "#/components/responses/Failed"}
    options:
      operationId: optionsHealthCheck
      tags: [health]
      summary: A health check without a body
      responses:
        "200": {$ref: "#/components/responses/Passed"}
        "503": {$ref: "#/components/responses/Failed"}

  /liveness:
    get:
      operationId: getLiveness
      tags: [health]
      summary: Whether the HA loop runs
      description: Passes if the loop is overdue by less than `ttl` on a running primary or twice `ttl` elsewhere, or in maintenance mode.
      responses:
        "200": {$ref: "#/components/responses/Passed"}
        "503": {$ref: "#/components/responses/Failed"}

  /readiness:
    get:
      operationId: getReadiness
      tags: [health]
      summary: Whether the node can serve
      description: |
        Passes on the leader and on a streaming replica within `lag` (default `maximum_lag_on_failover`), unless the health verdict is `failed`.
      parameters:
      - $ref: "#/components/parameters/Lag"
      - name: mode
        in: query
        description: "`write` measures received WAL instead of replayed WAL."
        schema: {type: string, examples: [write]}
      responses:
        "200": {$ref: "#/components/responses/Passed"}
        "503": {$ref: "#/components/responses/Failed"}

  /patroni:
    get:
      operationId: getStatus
      tags: [status]
      summary: The status of this member
      responses:
        "200":
          description: The status.
          content: {application/json: {schema: {$ref: "#/components/schemas/Status"}}}

  /cluster:
    get:
      operationId: getCluster
      tags: [status]
      summary: The members, read from the store
      responses:
        "200":
          description: The cluster.
          content: {application/json: {schema: {$ref: "#/components/schemas/Cluster"}}}
        "503": {$ref: "#/components/responses/Unavailable"}

  /history:
    get:
      operationId: getHistory
      tags: [status]
      summary: The timeline history
      responses:
        "200":
          description: The history.
          content: {application/json: {schema: {$ref: "#/components/schemas/History"}}}
        "503": {$ref: "#/components/responses/Unavailable"}

  /journal:
    get:
      operationId: getJournal
      tags: [status]
      summary: This member's decisions and their reasons
      parameters:
      - name: limit
        in: query
        description: The number of newest entries to return. The journal holds 512.
        schema: {type: integer, minimum: 0, default: 100}
      - name: since
        in: query
        description: Omits entries that last occurred before this time.
        schema: {$ref: "#/components/schemas/Time"}
      responses:
        "200":
          description: The journal.
          content: {application/json: {schema: {$ref: "#/components/schemas/Journal"}}}
        "400": {description: A parameter is invalid., content: {text/html: {}}}

  /metrics:
    get:
      operationId: getMetrics
      tags: [status]
      summary: Metrics
      responses:
        "200": {description: The Prometheus text format., content: {text/plain: {}}}

  /raft:
    get:
      operationId: getRaft
      tags: [status]
      summary: The state of this node of the embedded Raft store
      responses:
        "200":
          description: The state.
          content: {application/json: {schema: {$ref: "#/components/schemas/Raft"}}}
        "404": {description: The agent runs no Raft node., content: {text/html: {}}}
        "503":
          description: The node has no cluster or does not respond.
          content: {application/json: {schema: {$ref: "#/components/schemas/RaftProblem"}}}

  /check:
    get:
      operationId: getCheck
      tags: [status]
      summary: Whether the cluster can fail over
      description: The report of `quoratectl check`. It is cached for a few seconds.
      parameters:
      - name: fresh
        in: query
        description: Waits for a check that starts after the request.
        schema: {type: boolean, default: false}
      responses:
        "200":
          description: The report, whatever its `status`.
          content: {application/json: {schema: {$ref: "#/components/schemas/Check"}}}
        "400": {description: A parameter is invalid., content: {text/html: {}}}

  /diagnostics:
    get:
      operationId: getDiagnostics
      tags: [internal]
      summary: This member's probes for `GET /check`
      description: The result is cached for 1 s.
      parameters:
      - name: fresh
        in: query
        description: Waits for probes that start after the request.
        schema: {type: boolean, default: false}
      - name: monitoring
        in: query
        description: Accepts probes that are 30 s old, and a preflight that is 10 minutes old.
        schema: {type: boolean, default: false}
      responses:
        "200":
          description: The results of the probes.
          content: {application/json: {schema: {$ref: "#/components/schemas/Diagnostics"}}}

  /config:
    get:
      operationId: getConfig
      tags: [configuration]
      summary: The dynamic configuration
      responses:
        "200":
          description: The configuration.
          content: {application/json: {schema: {$ref: "#/components/schemas/Config"}}}
        "502": {description: The store has no valid configuration., content: {text/html: {}}}
        "503": {$ref: "#/components/responses/Unavailable"}
    patch:
      operationId: patchConfig
      tags: [configuration]
      summary: Merge settings into the dynamic configuration
      description: Objects are merged, and `null` removes a setting.
      security: [{basic: []}, {}]
      requestBody: {$ref: "#/components/requestBodies/Config"}
      responses:
        "200": {$ref: "#/components/responses/ConfigStored"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {$ref: "#/components/responses/Conflict"}
        "411": {$ref: "#/components/responses/LengthRequired"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "503": {description: The store is unavailable or has no valid configuration., content: {text/html: {}}}
    put:
      operationId: putConfig
      tags: [configuration]
      summary: Replace the dynamic configuration
      security: [{basic: []}, {}]
      requestBody: {$ref: "#/components/requestBodies/Config"}
      responses:
        "200": {$ref: "#/components/responses/ConfigStored"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "411": {$ref: "#/components/responses/LengthRequired"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "502": {description: The write failed or its outcome is unknown., content: {text/html: {}}}
        "503": {$ref: "#/components/responses/Unavailable"}

  /validate:
    post:
      operationId: validateConfig
      tags: [configuration]
      summary: Try a dynamic configuration on this member without installing it
      description: The body is the whole dynamic configuration. The agent merges it with its local one and has PostgreSQL try the result.
      security: [{basic: []}, {}]
      requestBody: {$ref: "#/components/requestBodies/Config"}
      responses:
        "200":
          description: The result, even if PostgreSQL rejects a value.
          content: {application/json: {schema: {$ref: "#/components/schemas/Validation"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "411": {$ref: "#/components/responses/LengthRequired"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "422": {description: The agent cannot derive its settings from the configuration., content: {text/plain: {}}}

  /reload:
    post:
      operationId: reload
      tags: [configuration]
      summary: Reread the local configuration
      security: [{basic: []}, {}]
      parameters:
        - {name: wait, in: query, description: Respond with the result. Patroni ignores it., schema: {type: boolean, default: false}}
      responses:
        "200": {description: The configuration is applied., content: {text/html: {}}}
        "202": {description: The reload is scheduled., content: {text/html: {}}}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "422": {description: The configuration or a part of it was not applied., content: {text/html: {}}}
        "503": {description: "The agent is stopping, or has applied the configuration and cannot write its member key.", content: {text/html: {}}}

  /restart:
    post:
      operationId: restart
      tags: [operations]
      summary: Restart PostgreSQL on this member
      security: [{basic: []}, {}]
      requestBody:
        content: {application/json: {schema: {$ref: "#/components/schemas/RestartRequest"}}}
      responses:
        "200": {description: PostgreSQL has restarted., content: {text/html: {}}}
        "202": {description: The restart is scheduled., content: {text/html: {}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {description: Another restart is already scheduled., content: {text/html: {}}}
        "413": {$ref: "#/components/responses/TooLarge"}
        "422": {$ref: "#/components/responses/BadTime"}
        "500": {description: A restart cannot be scheduled in maintenance mode., content: {text/html: {}}}
        "503":
          description: A condition is not met, the node is busy, the restart failed or the store is unavailable.
          content: {text/html: {}}
    delete:
      operationId: cancelRestart
      tags: [operations]
      summary: Cancel the scheduled restart
      security: [{basic: []}, {}]
      responses:
        "200": {description: The restart is cancelled., content: {text/html: {}}}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {description: No restart is scheduled., content: {text/html: {}}}
        "503": {$ref: "#/components/responses/Unavailable"}

  /stop:
    post:
      operationId: stop
      tags: [operations]
      summary: Stop PostgreSQL in maintenance mode
      description: Responds when the shutdown has ended. PostgreSQL stays down until a restart or the end of maintenance mode.
      security: [{basic: []}, {}]
      requestBody:
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                check: {type: boolean, description: Only test that the agent has this route and accepts the client.}
      responses:
        "200": {description: "PostgreSQL has stopped, or the test has passed.", content: {text/plain: {}}}
        "400": {$ref: "#/components/responses/BadOperation"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {description: "The cluster is not in maintenance mode, or the node is busy.", content: {text/plain: {}}}
        "413": {$ref: "#/components/responses/TooLarge"}
        "503": {description: PostgreSQL has not stopped cleanly., content: {text/plain: {}}}

  /reinitialize:
    post:
      operationId: reinitialize
      tags: [operations]
      summary: Discard this replica's data and clone it again
      security: [{basic: []}, {}]
      requestBody:
        content:
          application/json:
            schema:
              type: object
              properties:
                force: {type: boolean, default: false, description: Cancels a running task.}
                from_leader: {type: boolean, default: false, description: Copies from the leader. `from-leader` is an alias.}
      responses:
        "200": {description: The reinitialization has started., content: {text/html: {}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "503": {description: The request is refused for the reason in the body., content: {text/html: {}}}

  /switchover:
    post:
      operationId: switchover
      tags: [operations]
      summary: Move the leader role from a healthy leader
      description: Any member accepts the request. An immediate request waits for the outcome.
      security: [{basic: []}, {}]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [leader]
              properties:
                leader: {type: string, description: The current leader.}
                candidate: {type: string, description: The new leader; required in maintenance mode. `member` is an alias.}
                site: {type: string, description: The site of the new leader. Ignored with `candidate`.}
                scheduled_at: {$ref: "#/components/schemas/Time", description: Switches over at this time instead of now.}
      responses:
        "200": {$ref: "#/components/responses/NewLeader"}
        "202": {description: The switchover is scheduled., content: {text/html: {}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "411": {$ref: "#/components/responses/LengthRequired"}
        "412": {$ref: "#/components/responses/NotPossible"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "422": {$ref: "#/components/responses/BadTime"}
        "503": {$ref: "#/components/responses/NoNewLeader"}
    delete:
      operationId: cancelSwitchover
      tags: [operations]
      summary: Cancel the scheduled switchover
      security: [{basic: []}, {}]
      responses:
        "200": {description: The switchover is cancelled., content: {text/html: {}}}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {description: No switchover is scheduled., content: {text/html: {}}}
        "409": {$ref: "#/components/responses/Conflict"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /failover:
    post:
      operationId: failover
      tags: [operations]
      summary: Promote a member, with or without a current leader
      description: Any member accepts the request and waits for the outcome. Commits that the candidate lacks can be lost.
      security: [{basic: []}, {}]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [candidate]
              properties:
                candidate: {type: string, description: The new leader. `member` is an alias.}
                leader: {type: string, description: The current leader. Makes the request a switchover.}
      responses:
        "200": {$ref: "#/components/responses/NewLeader"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "411": {$ref: "#/components/responses/LengthRequired"}
        "412": {$ref: "#/components/responses/NotPossible"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "503": {$ref: "#/components/responses/NoNewLeader"}

  /upgrade:
    post:
      operationId: upgradeAgent
      tags: [operations]
      summary: Replace this agent by the installed binary
      description: PostgreSQL keeps running. `quorate.started` in `GET /patroni` changes when the new agent runs.
      security: [{basic: []}, {}]
      responses:
        "202": {description: The upgrade has started., content: {text/plain: {}}}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {description: "The agent is busy, has a scheduled restart or cannot reach the store.", content: {text/plain: {}}}
        "422": {description: The installed binary rejects the configuration. The agent keeps running., content: {text/plain: {}}}
        "501": {description: The agent is embedded in another program., content: {text/html: {}}}

  /operation/status:
    post:
      operationId: getOperation
      tags: [operations]
      summary: The current or last major upgrade or restore
      security: [{basic: []}, {}]
      responses:
        "200":
          description: The operation, if there has been one.
          content: {application/json: {schema: {oneOf: [{$ref: "#/components/schemas/Operation"}, {type: "null"}]}}}
        "400": {$ref: "#/components/responses/BadOperation"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "503": {$ref: "#/components/responses/OperationFailed"}

  /operation/progress:
    post:
      operationId: getOperationProgress
      tags: [operations]
      summary: What this member is doing within a long step or check
      security: [{basic: []}, {}]
      responses:
        "200":
          description: One line for people, or null.
          content: {application/json: {schema: {type: [string, "null"]}}}
        "400": {$ref: "#/components/responses/BadOperation"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}

  /operation/check:
    post:
      operationId: checkOperation
      tags: [operations]
      summary: Check a major upgrade or a restore on every member
      description: Nothing is changed. The response waits for the rehearsal of an upgrade.
      security: [{basic: []}, {}]
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/OperationRequest"}}}
      responses:
        "200":
          description: The assessment, even if it has problems.
          content: {application/json: {schema: {$ref: "#/components/schemas/Assessment"}}}
        "400": {$ref: "#/components/responses/BadOperation"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {description: "An operation is in progress.", content: {text/plain: {}}}
        "413": {$ref: "#/components/responses/TooLarge"}
        "422": {description: "The version or the target is invalid.", content: {text/plain: {}}}
        "503": {$ref: "#/components/responses/OperationFailed"}

  /operation/start:
    post:
      operationId: startOperation
      tags: [operations]
      summary: Start or resume a major upgrade or a restore
      description: The agents prepare the operation, and wait in the phase `ready` for its confirmation. A rehearsal needs none.
      security: [{basic: []}, {}]
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/OperationRequest"}}}
      responses:
        "200":
          description: The new operation, or the one with the same request that is neither rolled back nor acknowledged.
          content: {application/json: {schema: {$ref: "#/components/schemas/Operation"}}}
        "400": {$ref: "#/components/responses/BadOperation"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {description: "Another operation is in progress, or the record was changed concurrently.", content: {text/plain: {}}}
        "413": {$ref: "#/components/responses/TooLarge"}
        "422": {description: "The request is invalid, or the cluster is not fit for it.", content: {text/plain: {}}}
        "503": {$ref: "#/components/responses/OperationFailed"}

  /operation/confirm:
    post:
      operationId: confirmOperation
      tags: [operations]
      summary: Let a ready operation cut over, or acknowledge its end
      security: [{basic: []}, {}]
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/OperationId"}}}
      responses:
        "200":
          description: The operation.
          content: {application/json: {schema: {$ref: "#/components/schemas/Operation"}}}
        "400": {$ref: "#/components/responses/BadOperation"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {description: "It is not the current operation, or is still being prepared.", content: {text/plain: {}}}
        "413": {$ref: "#/components/responses/TooLarge"}
        "503": {$ref: "#/components/responses/OperationFailed"}

  /operation/abort:
    post:
      operationId: abortOperation
      tags: [operations]
      summary: Roll an operation back
      security: [{basic: []}, {}]
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/OperationId"}}}
      responses:
        "200":
          description: The rollback is recorded. The members may still be undoing their changes.
          content: {application/json: {schema: {$ref: "#/components/schemas/Operation"}}}
        "400": {$ref: "#/components/responses/BadOperation"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {description: "It is not the current operation, or has been committed.", content: {text/plain: {}}}
        "413": {$ref: "#/components/responses/TooLarge"}
        "503": {$ref: "#/components/responses/OperationFailed"}

  /operation/backup:
    post:
      operationId: requestBackup
      tags: [operations]
      summary: Ask the primary for a backup
      security: [{basic: []}, {}]
      responses:
        "200":
          description: An ID. The backup has ended once `last_success` or `failure` of `/operation/backups` has at least this `id`.
          content: {application/json: {schema: {type: integer, format: int64}}}
        "400": {$ref: "#/components/responses/BadOperation"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "422": {description: "This is a standby cluster, or a primary that takes no backups.", content: {text/plain: {}}}
        "503": {$ref: "#/components/responses/OperationFailed"}

  /operation/backups:
    post:
      operationId: getBackups
      tags: [operations]
      summary: The state of the cluster's backups
      security: [{basic: []}, {}]
      responses:
        "200":
          description: What the store records, and what this member knows.
          content: {application/json: {schema: {$ref: "#/components/schemas/BackupStatus"}}}
        "400": {$ref: "#/components/responses/BadOperation"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "503": {$ref: "#/components/responses/OperationFailed"}

  /operation/catalogue:
    post:
      operationId: getCatalogue
      tags: [operations]
      summary: The backups in this member's repository
      security: [{basic: []}, {}]
      responses:
        "200":
          description: Null if the member is still reading the repository after 40 seconds. Ask again.
          content: {application/json: {schema: {oneOf: [{$ref: "#/components/schemas/Catalogue"}, {type: "null"}]}}}
        "400": {$ref: "#/components/responses/BadOperation"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "422": {description: "The member has no `quorate.backup`, or cannot read the repository.", content: {text/plain: {}}}

  /operation/expire:
    post:
      operationId: confirmExpiry
      tags: [operations]
      summary: Confirm the expiry that the primary's catalogue shows
      security: [{basic: []}, {}]
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/Expiry"}}}
      responses:
        "200":
          description: The primary deletes the backups next.
          content: {application/json: {schema: {type: "null"}}}
        "400": {$ref: "#/components/responses/BadOperation"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {description: "The member is no primary, it is busy, or the backups have changed.", content: {text/plain: {}}}
        "413": {$ref: "#/components/responses/TooLarge"}

  /operation/assess:
    post:
      operationId: assessOperation
      tags: [internal]
      summary: Check a major upgrade or a restore on this member
      security: [{basic: []}, {}]
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/OperationRequest"}}}
      responses:
        "200":
          description: This member's assessment.
          content: {application/json: {schema: {$ref: "#/components/schemas/Assessment"}}}
        "400": {$ref: "#/components/responses/BadOperation"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "422": {description: "The version or the target is invalid.", content: {text/plain: {}}}
        "503": {$ref: "#/components/responses/OperationFailed"}

  /operation/files:
    post:
      operationId: getOperationFiles
      tags: [internal]
      summary: Fetch the new version's files for a standby
      description: Only the coordinator serves them, during the phase `installing`.
      security: [{basic: []}, {}]
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/FilesRequest"}}}
      responses:
        "200":
          description: Up to 8 MiB from the offset.
          content: {application/octet-stream: {}}
        "400": {$ref: "#/components/responses/BadOperation"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {description: "Access is denied, or no standby has this token.", content: {text/html: {}, text/plain: {}}}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "503": {$ref: "#/components/responses/OperationFailed"}

  /sigterm:
    post:
      operationId: sigterm
      tags: [operations]
      summary: Accepted for compatibility with Patroni
      security: [{basic: []}, {}]
      responses:
        "202": {description: The request has no effect., content: {text/html: {}}}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}

  /failsafe:
    get:
      operationId: getFailsafe
      tags: [status]
      summary: The members that a leader contacts in failsafe mode
      responses:
        "200":
          description: The last known members.
          content: {application/json: {schema: {$ref: "#/components/schemas/ApiUrls"}}}
        "502": {description: The store has no `/failsafe` key., content: {text/html: {}}}
    post:
      operationId: acknowledgeFailsafe
      tags: [internal]
      summary: Acknowledge a leader that cannot reach the store
      description: After acknowledging, this member does not take the leader lock for `ttl`.
      security: [{basic: []}, {}]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [name, conn_url, api_url]
              properties:
                name: {type: string, minLength: 1, description: The leader.}
                conn_url: {type: string}
                api_url: {type: string}
                slots: {type: [object, "null"], additionalProperties: {$ref: "#/components/schemas/Position"}}
      responses:
        "200":
          description: The leader is acknowledged.
          headers:
            lsn: {description: "This member's WAL position, if it is known.", schema: {$ref: "#/components/schemas/Position"}}
          content: {text/html: {}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "411": {$ref: "#/components/responses/LengthRequired"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "500": {description: "This member is a primary, may hold the leader lock or has the same name.", content: {text/html: {}}}
        "502": {description: Failsafe mode is off., content: {text/html: {}}}

  /router:
    post:
      operationId: pollAsRouter
      tags: [internal]
      summary: Register a router and wait for a change
      description: The agent responds as soon as its report differs from `seen`, or after 5 s.
      security: [{basic: []}, {}]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [name]
              properties:
                name: {type: string, minLength: 1, maxLength: 512}
                seen: {description: The previous response., oneOf: [{$ref: "#/components/schemas/RouterReport"}, {type: "null"}]}
                drained: {type: [integer, "null"], description: The `id` of the hold for which the router has drained.}
                leaving: {type: boolean, default: false, description: Unregisters the router.}
                reads:
                  type: [object, "null"]
                  description: Set if the router sends clients to replicas. A replica waits only for such routers before a planned stop.
                  properties:
                    max_lag: {type: [integer, "null"], format: int64, minimum: 0, description: The limit of replay lag in bytes.}
                state: {$ref: "#/components/schemas/RouterState"}
      responses:
        "200":
          description: The report.
          content: {application/json: {schema: {$ref: "#/components/schemas/RouterReport"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "411": {$ref: "#/components/responses/LengthRequired"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {description: 256 routers are registered already., content: {text/html: {}}}
        "503": {$ref: "#/components/responses/Unavailable"}

  /ui:
    get:
      operationId: getPage
      tags: [ui]
      summary: The status page
      responses:
        "200": {description: The page., content: {text/html: {}}}

  /ui/:
    get:
      operationId: redirectToPage
      tags: [ui]
      summary: A redirect to `/ui`
      responses:
        "308": {description: The page is at `/ui`., headers: {Location: {schema: {type: string}}}}

  /ui/{file}:
    get:
      operationId: getPageFile
      tags: [ui]
      summary: A script or style sheet of the status page
      parameters:
      - {name: file, in: path, required: true, schema: {type: string, examples: [app.js, app.css]}}
      responses:
        "200": {description: The file., content: {text/javascript: {}, text/css: {}}}
        "404": {description: The page has no such file., content: {text/html: {}}}

  /ui/state:
    get:
      operationId: getPageState
      tags: [ui]
      summary: The cluster and the status of every member
      description: The agent polls the members directly, so this works while the store is down. The result is cached for 1 s.
      responses:
        "200":
          description: The state.
          content: {application/json: {schema: {$ref: "#/components/schemas/PageState"}}}

  /ui/events:
    get:
      operationId: getPageEvents
      tags: [ui]
      summary: The timeline history and the journal of every member
      description: The result is cached for 5 s.
      responses:
        "200":
          description: The events.
          content: {application/json: {schema: {$ref: "#/components/schemas/PageEvents"}}}

components:
  securitySchemes:
    basic: {type: http, scheme: basic, description: Required if `restapi.authentication` is set.}

  parameters:
    Lag:
      name: lag
      in: query
      description: Fails a replica that is further behind the leader. The default unit is bytes.
      schema: {type: string, examples: [16MB]}

  requestBodies:
    Config:
      required: true
      content: {application/json: {schema: {$ref: "#/components/schemas/Config", minProperties: 1}}}

  responses:
    Passed: {description: The condition holds.}
    Failed: {description: The condition does not hold.}
    CheckPassed:
      description: The condition holds.
      content: {application/json: {schema: {$ref: "#/components/schemas/Status"}}}
    CheckFailed:
      description: The condition does not hold.
      content: {application/json: {schema: {$ref: "#/components/schemas/Status"}}}
    ConfigStored:
      description: The new configuration. Invalid values are stored too.
      headers:
        Warning: {description: Up to five invalid or unknown settings., schema: {type: string}}
      content: {application/json: {schema: {$ref: "#/components/schemas/Config"}}}
    NewLeader: {description: "The body names the new leader, which can differ from `candidate`.", content: {text/html: {}}}
    NoNewLeader: {description: "The request could not be stored, it failed, or its outcome is unknown.", content: {text/html: {}}}
    NotPossible:
      description: "`leader` is not the leader, no candidate is eligible, or the leader cancelled the request to avoid losing commits."
      content: {text/html: {}}
    BadRequest: {description: "The body is not a JSON object, or a field is missing or invalid.", content: {text/html: {}}}
    BadTime: {description: The time is in the past or cannot be parsed., content: {text/html: {}}}
    BadOperation: {description: "The body is malformed, or a field is missing or unknown.", content: {text/html: {}, text/plain: {}}}
    OperationFailed: {description: The store or the disk has failed. A write may have happened., content: {text/plain: {}}}
    Unauthorized:
      description: The credentials are missing or wrong.
      headers:
        WWW-Authenticate: {schema: {type: string}}
      content: {text/html: {}}
    Forbidden: {description: "The address is not allowed, or a client certificate is required.", content: {text/html: {}}}
    Timeout: {description: The body did not arrive within 10 s., content: {text/html: {}}}
    Conflict: {description: Another client changed the key at the same time., content: {text/html: {}}}
    LengthRequired: {description: The request has no `Content-Length`., content: {text/html: {}}}
    TooLarge: {description: The body exceeds 4 MiB or 100000 JSON values., content: {text/html: {}}}
    Unavailable: {description: "The store did not respond within `retry_timeout`, or the agent is shutting down.", content: {text/html: {}}}

  schemas:
    Time: {type: string, format: date-time, examples: ["2030-01-01T12:00:00Z"]}
    Position: {type: integer, format: int64, minimum: 0, description: A WAL position in bytes.}
    Lsn: {type: string, pattern: "^([0-9A-F]+/[0-9A-F]+|unknown)$", description: A WAL position as PostgreSQL prints it.}
    Lag:
      description: Bytes behind the position that the leader last published.
      oneOf: [{type: integer, format: int64, minimum: 0}, {type: string, const: unknown}]
    Tags: {type: object, additionalProperties: true, examples: [{nofailover: true}]}
    ApiUrls: {type: object, description: The REST URL of each member., additionalProperties: {type: string}}
    Config:
      type: object
      description: The dynamic configuration. The agent stores any JSON object and interprets it leniently, so the keys have no fixed types.
      additionalProperties: true
      examples: [{ttl: 30, loop_wait: 10, retry_timeout: 10, postgresql: {parameters: {max_connections: 200}}}]

    Status:
      type: object
      description: Flags appear only when true. The fields from PostgreSQL appear only if it responds.
      required: [state, role, dcs_last_seen, patroni]
      properties:
        state:
          type: string
          enum: [unknown, initializing new cluster, initdb failed, running custom bootstrap script, custom bootstrap failed, creating replica,
            running, starting, starting after custom bootstrap, start failed, restarting, restart failed, stopping, stopped, stop failed,
            crashed]
        role: {type: string, enum: [primary, standby_leader, replica, demoted, uninitialized, promoted]}
        postmaster_start_time: {type: string, examples: ["2030-01-01 12:00:00.123456+00:00"]}
        server_version: {type: integer, examples: [180001]}
        xlog:
          type: object
          description: A primary has `location`, and a standby the other fields.
          properties:
            location: {$ref: "#/components/schemas/Position"}
            received_location: {$ref: "#/components/schemas/Position"}
            replayed_location: {$ref: "#/components/schemas/Position"}
            replayed_timestamp: {type: [string, "null"]}
            paused: {type: boolean, description: Replay is paused.}
        timeline: {type: [integer, "null"]}
        replication_state: {type: string, examples: [streaming, in archive recovery]}
        replication:
          type: array
          description: The rows of `pg_stat_replication`.
          items:
            type: object
            properties:
              usename: {type: [string, "null"]}
              application_name: {type: [string, "null"]}
              client_addr: {type: [string, "null"]}
              state: {type: [string, "null"]}
              sync_state: {type: [string, "null"]}
              sync_priority: {type: [integer, "null"]}
        sync_standby: {type: boolean}
        quorum_standby: {type: boolean}
        pause: {type: boolean, description: Maintenance mode is on.}
        cluster_unlocked: {type: boolean, description: This member knows of no holder of the leader lock.}
        failsafe_mode_is_active: {type: boolean}
        watchdog_failed: {type: boolean, description: A required watchdog is unusable.}
        dcs_last_seen: {type: integer, format: int64, description: "The last contact with the store in Unix seconds, or 0."}
        database_system_identifier: {type: string}
        site: {type: string}
        tags: {$ref: "#/components/schemas/Tags"}
        pending_restart: {type: boolean}
        pending_restart_reason: {$ref: "#/components/schemas/PendingRestartReason"}
        scheduled_restart: {$ref: "#/components/schemas/ScheduledRestart"}
        logger_queue_size: {type: integer}
        logger_records_lost: {type: integer}
        patroni:
          type: object
          required: [version, scope, name]
          properties:
            version: {type: string, description: The Patroni version with which the agent is compatible.}
            scope: {type: string}
            name: {type: string}
        quorate:
          type: object
          description: Absent from the status of a Patroni member.
          required: [version, health]
          properties:
            version: {type: string}
            started: {$ref: "#/components/schemas/Time", description: When the agent started or was upgraded.}
            config_revision: {type: string, description: The store's revision of the dynamic configuration that the agent has applied.}
            unapplied_config:
              type: object
              description: A revision of the dynamic configuration that the agent has rejected, or defers during an upgrade or restore.
              required: [revision, reason]
              properties:
                revision: {type: string}
                reason: {type: string, enum: [rejected, deferred]}
            task: {type: [string, "null"], description: The long task that the agent is running.}
            preparing_stop: {type: string, description: What a slow switchover or restart or the agent's own stop is waiting for while PostgreSQL still serves.}
            health: {$ref: "#/components/schemas/Health"}
            standing:
              type: object
              description: What the node tells the other members about its eligibility.
              required: [history, branch_point, barred, store_rollback]
              properties:
                history: {type: string, enum: [shared, forked, promoted]}
                branch_point: {type: [integer, "null"], description: "Where a fork leaves the leader's history, if known."}
                barred: {type: [string, "null"], description: The journal code that keeps the node out of elections.}
                store_rollback: {type: boolean}
                store_lost: {type: boolean}
                lag_exempt: {type: boolean}

    Health:
      type: object
      description: The agent's health verdict on its PostgreSQL.
      required: [status, evidence]
      properties:
        status: {type: string, enum: [healthy, degraded, failed]}
        evidence: {type: array, items: {type: string}}

    PendingRestartReason:
      type: object
      description: The parameters that need a restart.
      additionalProperties:
        type: object
        required: [old_value, new_value]
        properties:
          old_value: {type: string}
          new_value: {type: string}

    RestartRequest:
      type: object
      additionalProperties: false
      properties:
        schedule: {$ref: "#/components/schemas/Time", description: Restarts at this time instead of now.}
        role: {type: string, enum: [primary, standby_leader, replica], description: Restarts only with this role.}
        postgres_version: {type: string, description: Restarts only if the running version is older., examples: ["18.1"]}
        restart_pending: {type: boolean, description: Restarts only if a changed parameter requires it.}
        timeout:
          type: [integer, string]
          description: Overrides `primary_start_timeout`. The default unit is seconds.
          examples: [60, 5min]

    ScheduledRestart:
      type: object
      required: [schedule]
      properties:
        schedule: {$ref: "#/components/schemas/Time"}
        role: {type: string}
        postgres_version: {type: string}
        restart_pending: {type: boolean}
        timeout: {type: integer}
        postmaster_start_time: {type: [string, "null"], description: The start time of PostgreSQL when the restart was scheduled.}

    Cluster:
      type: object
      required: [members]
      properties:
        scope: {type: string, description: Always present in `GET /cluster`.}
        members: {type: array, items: {$ref: "#/components/schemas/Member"}}
        pause: {type: boolean, description: Present in maintenance mode.}
        scheduled_switchover:
          type: object
          required: [at]
          properties:
            at: {$ref: "#/components/schemas/Time"}
            from: {type: string}
            to: {type: string}

    Member:
      type: object
      description: The leader has no positions or lags.
      required: [name, role, state, api_url]
      properties:
        name: {type: string}
        role: {type: string, enum: [leader, standby_leader, sync_standby, quorum_standby, replica]}
        state: {type: string, description: "The replication state of a standby, or else the state of PostgreSQL."}
        api_url: {type: [string, "null"]}
        host: {type: string}
        port: {type: integer}
        site: {type: string}
        timeline: {type: integer}
        tags: {$ref: "#/components/schemas/Tags"}
        pending_restart: {type: boolean}
        pending_restart_reason: {$ref: "#/components/schemas/PendingRestartReason"}
        scheduled_restart: {$ref: "#/components/schemas/ScheduledRestart"}
        lsn: {$ref: "#/components/schemas/Lsn"}
        lag: {$ref: "#/components/schemas/Lag"}
        receive_lsn: {$ref: "#/components/schemas/Lsn"}
        receive_lag: {$ref: "#/components/schemas/Lag"}
        replay_lsn: {$ref: "#/components/schemas/Lsn"}
        replay_lag: {$ref: "#/components/schemas/Lag"}

    History:
      type: array
      items:
        type: array
        minItems: 3
        prefixItems:
        - {type: integer, description: The timeline that ended.}
        - {$ref: "#/components/schemas/Position"}
        - {type: string, description: The reason in PostgreSQL's history file.}
        - {type: string, description: When the timeline ended.}
        - {type: string, description: The new leader.}

    Journal:
      type: object
      required: [name, scope, forgotten, entries, health, members]
      properties:
        name: {type: string}
        scope: {type: string}
        forgotten: {type: integer, description: The number of older entries that were dropped.}
        entries: {type: array, description: Oldest first., items: {$ref: "#/components/schemas/JournalEntry"}}
        health: {$ref: "#/components/schemas/Health"}
        members: {$ref: "#/components/schemas/ApiUrls"}

    JournalEntry:
      type: object
      required: [number, time, last_time, count, rule, outcome, what, facts, candidates]
      properties:
        number: {type: integer, description: The sequence number on this member.}
        time: {$ref: "#/components/schemas/Time", description: The first occurrence.}
        last_time: {$ref: "#/components/schemas/Time", description: The last occurrence.}
        count: {type: integer, minimum: 1}
        rule: {type: string, examples: [race.won]}
        outcome: {type: string, enum: [changed, refused, noticed]}
        what: {type: string, description: The decision as text.}
        facts: {type: object, description: The inputs of the rule., additionalProperties: {type: string}}
        candidates:
          type: array
          description: The polled members.
          items:
            type: object
            required: [member, reason]
            properties:
              member: {type: string}
              reason: {type: string}
              position: {$ref: "#/components/schemas/Lsn"}
              timeline: {type: integer}

    Raft:
      type: object
      required: [id, address, cluster, role, leader, term, commit, applied, last_index, snapshot_index, log_entries, has_quorum, changing,
        clock_ms, peers, uptime_ms, version, storage_problem]
      properties:
        id: {type: string}
        address: {type: string}
        cluster: {type: string, description: The ID of the Raft cluster.}
        role: {type: string, enum: [leader, follower, candidate, learner, removed]}
        leader: {type: [string, "null"], description: The address of the Raft leader.}
        term: {type: integer, format: int64}
        commit: {type: integer, format: int64}
        applied: {type: integer, format: int64}
        last_index: {type: integer, format: int64}
        snapshot_index: {type: integer, format: int64}
        log_entries: {type: integer, format: int64, description: Entries not yet compacted into a snapshot.}
        has_quorum: {type: boolean}
        changing: {type: boolean, description: A membership change is in progress.}
        clock_ms: {type: integer, format: int64, description: The log clock.}
        uptime_ms: {type: integer, format: int64}
        version: {type: string}
        storage_problem: {type: [string, "null"], description: Why the node cannot write to its storage.}
        peers:
          type: array
          items:
            type: object
            required: [id, address, voter, absent, connected, match_index, next_index, last_contact_ms]
            properties:
              id: {type: string}
              address: {type: string}
              voter: {type: boolean}
              absent: {type: boolean, description: A founding member that has not joined yet.}
              connected: {type: boolean}
              match_index: {type: [integer, "null"], format: int64, description: Known only to the Raft leader.}
              next_index: {type: [integer, "null"], format: int64, description: Known only to the Raft leader.}
              last_contact_ms: {type: [integer, "null"], format: int64}

    RaftProblem:
      type: object
      required: [problem]
      properties:
        problem: {type: string}

    RouterReport:
      type: object
      required: [serving, hold]
      properties:
        serving: {type: boolean, description: PostgreSQL runs as a primary or a standby leader.}
        hold:
          type: [object, "null"]
          description: A request to hold clients.
          required: [id, drain_ms, remaining_ms]
          properties:
            id: {type: integer}
            drain_ms: {type: integer, description: The time that is left for draining.}
            remaining_ms: {type: integer, description: The time until the hold expires.}
        readable: {type: boolean, description: The member is healthy and within `reads.max_lag`. Present only for a request with `reads`.}
        hung: {type: boolean, description: Present if the server is unreadable because it hangs.}

    RouterState:
      type: [object, "null"]
      description: What a router has seen on PgBouncer's console. Older routers send none.
      properties:
        writes: {type: array, description: "The servers of `databases`, as `HOST:PORT`.", items: {type: string}}
        reads: {type: array, description: The servers of `replica_databases`., items: {type: string}}
        is_holding: {type: boolean}
        in_session_mode: {type: string, description: "The first entries with `pool_mode = session`, as text. Empty if there are none."}
        login_retry_seconds: {type: integer, minimum: 0, description: PgBouncer's `server_login_retry`.}
        problems: {type: array, items: {type: string}}

    Validation:
      type: object
      required: [rejected, warnings, unchecked, uncatalogued]
      properties:
        rejected: {type: array, description: "The settings that PostgreSQL rejects, with its errors.", items: {type: string}}
        warnings: {type: array, description: "Other faults, such as a missing program or a local override.", items: {type: string}}
        unchecked: {type: array, description: What could not be checked., items: {type: string}}
        uncatalogued: {type: array, description: The parameters that PostgreSQL accepts and Quorate's table lacks., items: {type: string}}

    Check:
      type: object
      required: [scope, time, status, leader, failover, findings, routers]
      properties:
        scope: {type: string}
        time: {$ref: "#/components/schemas/Time"}
        status: {type: string, enum: [ok, warning, critical]}
        leader: {type: [string, "null"]}
        failover:
          type: object
          description: What would happen if the leader died now.
          required: [successor, within_seconds, loss, lag_bytes, summary]
          properties:
            successor: {type: [string, "null"]}
            candidates: {type: array, items: {type: string}, description: The successor and all members that are equally good.}
            within_seconds: {type: [number, "null"]}
            loss: {type: string, enum: [none, possible, unknown], description: Whether acknowledged commits would be lost.}
            lag_bytes: {type: [integer, "null"], format: int64}
            summary: {type: string}
        tolerance:
          type: object
          description: How many hosts may fail at once, whichever they are. Absent without a leader.
          required: [hosts, data, store]
          properties:
            hosts: {type: integer, description: The cluster then still takes writes without an operator.}
            data: {type: integer, description: A standby can then take over and commit.}
            store: {type: [integer, "null"], description: Embedded Raft then keeps its majority. Null for an external store.}
        findings: {type: array, items: {$ref: "#/components/schemas/Finding"}}
        routers:
          type: array
          description: Where each router's PgBouncer sends its clients. A server that is not a member is listed by its address.
          items:
            type: object
            required: [name, writes, reads]
            properties:
              name: {type: string}
              writes: {type: array, description: The members that get the writes., items: {type: string}}
              reads: {type: array, description: The members that get the reads., items: {type: string}}
        last_backup: {$ref: "#/components/schemas/Backup", description: The last successful backup. Absent without one.}

    Finding:
      type: object
      required: [severity, code, member, cause, fix]
      properties:
        severity: {type: string, enum: [info, warning, critical]}
        code: {type: string, description: A stable name for scripts., examples: [login.replication]}
        member: {type: [string, "null"], description: Null if the finding concerns the whole cluster.}
        peer: {type: string, description: The member that `member` could not use.}
        cause: {type: string}
        fix: {type: string}

    Diagnostics:
      type: object
      required: [name, time, findings, fenced, raft, leads, routers, offer, uncatalogued]
      properties:
        name: {type: string}
        time: {$ref: "#/components/schemas/Time"}
        findings: {type: array, items: {$ref: "#/components/schemas/Finding"}}
        fenced: {type: boolean, description: A lease guard or a watchdog is armed.}
        is_delaying_replay: {type: boolean, description: Present if this standby waits for `recovery_min_apply_delay`.}
        log_timezone: {type: string, description: The parameter of its PostgreSQL. Absent if that could not be queried.}
        raft:
          type: [object, "null"]
          description: The voters of the embedded store, as this node sees them. Null with other stores.
          required: [leads, votes, total, unreachable]
          properties:
            leads: {type: boolean, description: This node is the Raft leader.}
            votes: {type: boolean, description: This node is a voter.}
            total: {type: integer}
            unreachable: {type: array, description: The addresses of the voters that do not respond., items: {type: string}}
            responding: {type: array, description: The addresses of the other voters., items: {type: string}}
        leads: {type: boolean, description: This member holds the leader lock and runs as a primary or a standby leader.}
        routers:
          type: array
          description: The routers that have called within 30 minutes and have not unregistered.
          items:
            type: object
            required: [name, is_live, state]
            properties:
              name: {type: string}
              is_live: {type: boolean, description: The router has called within 10 s.}
              state: {$ref: "#/components/schemas/RouterState"}
        offer:
          type: [object, "null"]
          description: What the check compares between the leader and a standby. Null if PostgreSQL could not be queried.
          required: [hba, collations, logical_slots, features]
          properties:
            hba:
              type: [array, "null"]
              description: The rules of `pg_hba.conf`, without the members' addresses. Null if they depend on the role.
              items:
                type: object
                required: [line, checksum, is_for_replication, rejects]
                properties:
                  line: {type: integer}
                  checksum: {type: integer, format: int64, description: The CRC-32 of the rule without its options.}
                  is_for_replication: {type: boolean}
                  rejects: {type: boolean}
            hba_checksum: {type: [integer, "null"], format: int64, description: "The CRC-32 of all rules, with the members' addresses."}
            collations: {type: object, description: The system's version of each collation in use., additionalProperties: {type: string}}
            logical_slots:
              type: object
              description: The logical slots that are not permanent, and whether `ignore_slots` lists them.
              additionalProperties: {type: boolean}
            features: {type: array, description: "`archive_mode` and `ssl` if on, and each preloaded library.", items: {type: string}}
            page_format: {type: object, description: The format fields of the control file., additionalProperties: {type: string}}
        uncatalogued: {type: array, description: The parameters that PostgreSQL accepts and Quorate's table lacks., items: {type: string}}
        last_backup: {$ref: "#/components/schemas/Backup", description: The last successful backup. Absent without one.}

    OperationRequest:
      oneOf:
      - type: object
        required: [kind, to]
        additionalProperties: false
        properties:
          kind: {const: upgrade}
          to: {type: integer, minimum: 10, maximum: 999, description: The new major version.}
          keep: {type: [string, "null"], description: A standby that stays stopped on the old version.}
      - type: object
        required: [kind, target]
        additionalProperties: false
        properties:
          kind: {const: restore}
          target:
            type: object
            minProperties: 1
            maxProperties: 1
            additionalProperties: false
            properties:
              time: {type: string, description: A time with a zone., examples: ["2026-12-18 15:04:05+01"]}
              lsn: {type: string, examples: ["0/3000060"]}
              name: {type: string, description: A restore point.}
      - type: object
        required: [kind]
        additionalProperties: false
        properties:
          kind: {const: go_back}
      - type: object
        description: Restores the latest backup and the archive, verifies the copy and deletes it. The report is in the assessment's `notes`.
        required: [kind]
        additionalProperties: false
        properties:
          kind: {const: rehearse}

    OperationId:
      type: object
      required: [id]
      additionalProperties: false
      properties:
        id: {type: integer, format: int64}

    FilesRequest:
      type: object
      required: [token, offset]
      additionalProperties: false
      properties:
        token: {type: string, description: The standby has written its SHA-256 to the store.}
        offset: {type: integer, format: int64, minimum: 0}

    Phase:
      type: string
      enum: [preparing, ready, confirmed, stopping, converting, installing, committed, starting, finishing, done, rolled_back]

    Assessment:
      type: object
      required: [problems, losses, notes, estimated_hold_seconds]
      properties:
        problems: {type: array, description: Why the operation is refused., items: {type: string}}
        losses: {type: array, description: What the operation discards., items: {type: string}}
        notes: {type: array, items: {type: string}}
        estimated_hold_seconds: {type: [integer, "null"], description: How long an upgrade is expected to hold the clients.}
        page_format: {type: array, description: Internal. A member and the format fields of its control file., items: {type: [string, object]}}

    Operation:
      type: object
      required: [id, request, phase, coordinator, assessment, error, held_ms, acknowledged]
      properties:
        id: {type: integer, format: int64}
        request: {$ref: "#/components/schemas/OperationRequest"}
        phase: {$ref: "#/components/schemas/Phase"}
        coordinator: {type: string, description: The member that makes the new data.}
        assessment: {$ref: "#/components/schemas/Assessment"}
        error: {type: [string, "null"], description: Why it was rolled back.}
        held_ms: {type: [integer, "null"], format: int64, description: How long the primary was out of service.}
        ended_ms: {type: integer, format: int64, description: The Unix time at which it ended.}
        acknowledged: {type: boolean, description: A client has confirmed its end.}
        members: {type: object, description: Internal. The progress of each member., additionalProperties: {type: [string, object]}}
        shutdown: {type: [object, "null"], description: Internal. Where the old primary stopped.}
        bundle: {type: [object, "null"], description: Internal. The size and the SHA-256 of the new files.}

    BackupReason:
      type: string
      description: "`new_data` follows a major upgrade or a restore, and `replacement` a missing or damaged backup."
      enum: [first, schedule, new_data, archive_gap, replacement, request]

    Backup:
      type: object
      required: [id, member, reason, started_ms, ended_ms, error]
      properties:
        id: {type: integer, format: int64, description: Higher than that of any earlier backup in the store.}
        member: {type: string, description: The primary that ran it.}
        reason: {$ref: "#/components/schemas/BackupReason"}
        started_ms: {type: integer, format: int64, description: The Unix time of its start.}
        ended_ms: {type: [integer, "null"], format: int64, description: The Unix time of its end.}
        error: {type: [string, "null"], description: Why it failed.}
        label: {type: string, description: Its name in the repository of `quorate.backup`.}
        damage: {type: string, description: The damaged pages that it has found in the database.}
        subject: {type: object, description: Internal. The identity of its data.}

    Catalogue:
      type: object
      required: [backups, windows, bytes]
      properties:
        repository: {type: string, description: The directory or URL.}
        has_stanza: {type: boolean}
        backups:
          type: array
          description: Oldest first.
          items:
            type: object
            required: [label, type, started_ms, ended_ms, version, timeline, database_bytes, repository_bytes, state]
            properties:
              label: {type: string}
              type: {type: string, enum: [full, diff, incr]}
              started_ms: {type: integer, format: int64}
              ended_ms: {type: integer, format: int64}
              version: {type: integer, description: PostgreSQL's major version.}
              timeline: {type: integer}
              database_bytes: {type: integer, format: int64}
              repository_bytes: {type: integer, format: int64}
              state: {type: string, enum: [ok, page_errors, damaged, lacks_wal, other_timeline]}
        windows:
          type: array
          description: The spans of time that can be restored, oldest first.
          items:
            type: object
            required: [from_ms, to_ms, version]
            properties:
              from_ms: {type: integer, format: int64}
              to_ms: {type: integer, format: int64}
              version: {type: integer}
        bytes: {type: integer, format: int64, description: The size of the backups and the archive.}
        gap:
          type: [array, "null"]
          description: The first and the last missing segment after the newest backup. Only the primary reports this and the following.
          items: {type: string}
        wrong_timeline: {type: [string, "null"], description: Why a recovery would not follow the primary's timeline.}
        foreign_timeline: {type: [integer, "null"], description: Another cluster's higher timeline.}
        lack_of_space: {type: [string, "null"], description: Why a restore would not fit beside the data.}
        expiry: {oneOf: [{$ref: "#/components/schemas/Expiry"}, {type: "null"}]}

    Expiry:
      type: object
      required: [days, outdated]
      properties:
        days: {type: [integer, "null"], description: "The retention. Without a valid one, nothing expires."}
        former_days: {type: [integer, "null"], description: A longer retention that was in effect. Nothing expires until a confirmation.}
        outdated: {type: array, items: {type: string}, description: The labels of the backups outside the retention.}
        last_sound:
          type: [object, "null"]
          description: The newest backup without page errors, if it is among them. It stays until a confirmation.
          required: [label, bytes]
          properties:
            label: {type: string}
            bytes: {type: integer, format: int64}

    BackupStatus:
      type: object
      required: [last_success, failure, running, has_command, has_schedule, overdue, is_running_here, progress]
      properties:
        last_success: {oneOf: [{$ref: "#/components/schemas/Backup"}, {type: "null"}]}
        failure:
          description: The last backup that ended, if it failed.
          oneOf: [{$ref: "#/components/schemas/Backup"}, {type: "null"}]
        running:
          description: The backup in progress, or an interrupted one that the next primary repeats.
          oneOf: [{$ref: "#/components/schemas/Backup"}, {type: "null"}]
        has_command: {type: boolean, description: This member has `quorate.backup` or `quorate.backup_command`.}
        has_schedule: {type: boolean}
        has_recovery: {type: boolean, description: This member has `quorate.recovery`.}
        overdue:
          type: [array, "null"]
          description: The reason of an overdue backup, and the Unix time in milliseconds since which it is due.
          prefixItems: [{$ref: "#/components/schemas/BackupReason"}, {type: integer, format: int64}]
          minItems: 2
          maxItems: 2
        is_running_here: {type: boolean, description: This member is the primary and runs the backup.}
        progress: {type: [string, "null"], description: The last line of output of the backup that runs on this member.}
        rehearsal:
          type: object
          description: The last rehearsal of a restore.
          required: [ended_ms, error]
          properties:
            ended_ms: {type: integer, format: int64}
            error: {type: [string, "null"], description: Why it failed.}
        expiry_error: {type: string, description: Why the last expiry failed.}
        rehearsals_since_ms: {type: integer, format: int64, description: Internal. The start of the schedule of rehearsals.}
        member_retention: {type: integer, description: Internal. The longest retention among a member's own options.}
        requested: {type: [integer, "null"], format: int64, description: Internal. The ID of the pending request.}
        owed: {type: [object, "null"], description: Internal. A backup that stays due until one succeeds.}
        last_id: {type: integer, format: int64, description: Internal. The ID of the last backup that began.}
        failures: {type: integer, description: Internal. The failures since the last success.}
        interruptions: {type: integer, description: Internal. The interruptions since the last backup that ended.}

    PageState:
      type: object
      required: [name, scope, time, store, cluster, members, operation, backups, raft]
      properties:
        name: {type: string, description: The member that responds.}
        scope: {type: string}
        time: {$ref: "#/components/schemas/Time"}
        store:
          type: object
          required: [reachable, last_seen]
          properties:
            reachable: {type: boolean}
            last_seen: {type: integer, format: int64, description: "The last contact in Unix seconds, or 0."}
        cluster: {description: The last view that this agent loaded., oneOf: [{$ref: "#/components/schemas/Cluster"}, {type: "null"}]}
        members:
          type: object
          additionalProperties:
            type: object
            required: [status, error]
            properties:
              status: {oneOf: [{$ref: "#/components/schemas/Status"}, {type: "null"}]}
              error: {type: [string, "null"], description: Why there is no status.}
        absent:
          type: object
          description: The members without a key, by slot name or Raft address, and what remains of each.
          additionalProperties: {type: string}
        operation:
          type: [object, "null"]
          description: The major upgrade or restore in progress.
          required: [phase, summary]
          properties:
            phase: {$ref: "#/components/schemas/Phase"}
            summary: {type: string}
        backups:
          type: [object, "null"]
          description: Null if there is neither a schedule nor a backup command on this member.
          required: [last_success_ms, running_on, failed, overdue]
          properties:
            last_success_ms: {type: [integer, "null"], format: int64, description: The Unix time at which the last successful one ended.}
            running_on: {type: [string, "null"]}
            failed: {type: boolean}
            overdue: {type: boolean}
            catalogue: {oneOf: [{$ref: "#/components/schemas/Catalogue"}, {type: "null"}]}
        raft: {oneOf: [{$ref: "#/components/schemas/Raft"}, {$ref: "#/components/schemas/RaftProblem"}, {type: "null"}]}

    PageEvents:
      type: object
      required: [time, history, journals]
      properties:
        time: {$ref: "#/components/schemas/Time"}
        history: {$ref: "#/components/schemas/History"}
        journals:
          type: object
          description: The entries of each reachable member.
          additionalProperties: {type: array, items: {$ref: "#/components/schemas/JournalEntry"}}
