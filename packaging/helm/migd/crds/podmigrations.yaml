# Generated from crates/kubernetes/src/controller/resource.rs by `make reference`.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: podmigrations.migd.internal
spec:
  group: migd.internal
  names:
    kind: PodMigration
    plural: podmigrations
    shortNames:
    - pm
    singular: podmigration
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.podName
      name: Pod
      type: string
    - jsonPath: .status.phase
      name: Phase
      type: string
    - jsonPath: .status.sourceNode
      name: From
      type: string
    - jsonPath: .status.targetNode
      name: To
      type: string
    - jsonPath: .status.downtime
      name: Downtime
      type: string
    - jsonPath: .status.reason
      name: Reason
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - jsonPath: .status.resultPodName
      name: Result
      priority: 1
      type: string
    - jsonPath: .status.message
      name: Message
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          Live-migrates a pod of the RuntimeClass migd. Deleting it before the phase
          Switching cancels that.
        properties:
          spec:
            description: The request to migrate a pod.
            properties:
              eviction:
                default: false
                description: Whether an eviction created it. Only then is it deleted automatically.
                type: boolean
              podName:
                description: The pod, in the same namespace.
                maxLength: 253
                pattern: ^[a-z0-9][-a-z0-9.]*$
                type: string
              podUid:
                description: If set, another pod with that name is not migrated.
                nullable: true
                type: string
              targetNode:
                description: By default, the scheduler chooses.
                nullable: true
                type: string
            required:
            - podName
            type: object
            x-kubernetes-validations:
            - message: the spec is immutable
              rule: self == oldSelf
          status:
            description: >-
              The progress of a migration. A new controller continues from this, the pods and
              the job alone.
            nullable: true
            properties:
              cloneName:
                description: The name of its copy on the target.
                nullable: true
                type: string
              conditions:
                default: []
                description: Progressing, Succeeded and Failed, which follow from the phase.
                items:
                  description: An aspect of a migration's state, as Kubernetes' own objects report it.
                  properties:
                    lastTransitionTime:
                      format: date-time
                      type: string
                    message:
                      type: string
                    reason:
                      type: string
                    status:
                      description: True or False.
                      type: string
                    type:
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
              downtime:
                description: How long the processes were paused, such as `12.3ms`.
                nullable: true
                type: string
              job:
                description: The name of the pod's job in migd.
                nullable: true
                type: string
              message:
                description: What the migration waits for, or why it failed.
                nullable: true
                type: string
              obstacles:
                default: []
                description: Why migd refused or aborted the migration.
                items:
                  description: A reason why a job can't migrate.
                  properties:
                    code:
                      type: string
                    message:
                      type: string
                    remedy:
                      nullable: true
                      type: string
                  required:
                  - code
                  - message
                  type: object
                type: array
              phase:
                default: Pending
                description: The phases of a migration, in their order.
                enum:
                - Succeeded
                - Failed
                - Pending
                - Preparing
                - Migrating
                - Switching
                - Replacing
                - Finishing
                - Aborting
                type: string
              reason:
                description: Why a migration failed.
                enum:
                - Obstacle
                - NoTarget
                - Interrupted
                - Cancelled
                - PodGone
                nullable: true
                type: string
              reservesTwice:
                default: false
                description: >-
                  Whether the scheduler is asked for room for two pods, because its first choice
                  had room for one.
                type: boolean
              resultPodName:
                description: The pod that stands for the job after a success.
                nullable: true
                type: string
              since:
                description: When the phase began.
                format: date-time
                type: string
              sourceNode:
                nullable: true
                type: string
              sourceUid:
                description: The UID of the pod that is migrated.
                nullable: true
                type: string
              successorUid:
                description: The UID of the new pod with its name.
                nullable: true
                type: string
              switched:
                description: When the holder changed in this phase.
                format: date-time
                type: string
              targetNode:
                nullable: true
                type: string
              vacated:
                description: >-
                  Since when the source only keeps its service-account token valid, so that its
                  node can be removed.
                format: date-time
                type: string
              workload:
                description: The source's controller. A bare pod has none.
                properties:
                  apiVersion:
                    type: string
                  blockOwnerDeletion:
                    type: boolean
                  controller:
                    type: boolean
                  kind:
                    type: string
                  name:
                    type: string
                  uid:
                    type: string
                required:
                - apiVersion
                - kind
                - name
                - uid
                type: object
            type: object
        required:
        - spec
        title: PodMigration
        type: object
    served: true
    storage: true
    subresources:
      status: {}
