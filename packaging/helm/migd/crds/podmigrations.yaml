apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: podmigrations.migd.internal
spec:
  group: migd.internal
  scope: Namespaced
  names: {kind: PodMigration, plural: podmigrations, singular: podmigration, shortNames: [pm]}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Pod, type: string, jsonPath: .spec.podName}
        - {name: Phase, type: string, jsonPath: .status.phase}
        - {name: From, type: string, jsonPath: .status.sourceNode}
        - {name: To, type: string, jsonPath: .status.targetNode}
        - {name: Downtime, type: string, jsonPath: .status.downtime}
        - {name: Reason, type: string, jsonPath: .status.reason}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Result, type: string, jsonPath: .status.resultPodName, priority: 1}
        - {name: Message, type: string, jsonPath: .status.message, priority: 1}
      schema:
        openAPIV3Schema:
          description: Live-migrates a pod of the RuntimeClass migd. Deleting it before the phase Switching cancels that.
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [podName]
              x-kubernetes-validations: [{rule: self == oldSelf, message: the spec is immutable}]
              properties:
                podName:
                  description: The pod, in the same namespace.
                  type: string
                  pattern: ^[a-z0-9][-a-z0-9.]*$
                  maxLength: 253
                podUid:
                  description: If set, another pod with that name is not migrated.
                  type: string
                targetNode:
                  description: The node to migrate to. By default, the scheduler chooses.
                  type: string
                eviction:
                  description: Whether an eviction created this object. If so, it is deleted an hour after its end.
                  type: boolean
            status:
              type: object
              properties:
                phase:
                  type: string
                  enum: [Pending, Preparing, Migrating, Switching, Replacing, Finishing, Succeeded, Aborting, Failed]
                since: {type: string, format: date-time, description: When the phase began.}
                message: {type: string, description: "What the migration waits for, or why it failed."}
                reason:
                  description: Why it failed. Except with PodGone, the pod keeps running.
                  type: string
                  enum: [Obstacle, NoTarget, Interrupted, Cancelled, PodGone]
                obstacles:
                  description: Why migd refused or aborted the migration.
                  type: array
                  items:
                    type: object
                    required: [code, message]
                    properties: {code: {type: string}, message: {type: string}, remedy: {type: string}}
                downtime: {type: string, description: "How long the processes were paused, such as 12.3ms."}
                resultPodName: {type: string, description: The pod that has the processes after a success.}
                job: {type: string, description: The name of the pod's job in migd.}
                sourceNode: {type: string}
                targetNode: {type: string}
                sourceUid: {type: string, description: The UID of the pod that is migrated.}
                cloneName: {type: string, description: The name of its copy on the target.}
                successorUid: {type: string, description: The UID of the new pod with its name.}
                switched: {type: string, format: date-time, description: When the job's holder changed in this phase.}
                workload:
                  description: The owner reference of the pod's controller.
                  type: object
                  required: [apiVersion, kind, name, uid]
                  properties:
                    apiVersion: {type: string}
                    kind: {type: string}
                    name: {type: string}
                    uid: {type: string}
                    controller: {type: boolean}
                    blockOwnerDeletion: {type: boolean}
