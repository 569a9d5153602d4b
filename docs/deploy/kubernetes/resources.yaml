# Three nodes, each with a volume and a key of its own. The members are named after their pods.
apiVersion: v1
kind: Service
metadata: {name: members}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # members find each other before any of them is ready
  selector: {app: zconsensus}
  ports: [{name: peer, port: 7001}, {name: client, port: 8001}]
---
apiVersion: v1
kind: Service
metadata: {name: zconsensus} # for clients: only members that are ready
spec:
  selector: {app: zconsensus}
  ports: [{name: client, port: 8001}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: zconsensus}
spec:
  maxUnavailable: 1 # machines are drained one at a time
  selector: {matchLabels: {app: zconsensus}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: zconsensus}
spec:
  serviceName: members
  replicas: 3
  minReadySeconds: 40 # longer than the probation, and than twice the pause between digests
  podManagementPolicy: Parallel # all start at once; an update goes one by one only while the others are ready
  selector: {matchLabels: {app: zconsensus}}
  template:
    metadata: {labels: {app: zconsensus}}
    spec:
      affinity:
        podAntiAffinity: # one machine can fail
          requiredDuringSchedulingIgnoredDuringExecution:
            - labelSelector: {matchLabels: {app: zconsensus}}
              topologyKey: kubernetes.io/hostname
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001 # may write to the volume, and read the keys
        seccompProfile: {type: RuntimeDefault}
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      initContainers:
        - name: own-key # the node gets its own key, and never sees the others
          image: registry.example/zconsensus
          command: [sh, -c, "tar -xf /members/members.tar -C /tls --strip-components 1 $(hostname)"]
          securityContext: &restricted
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: members, mountPath: /members}
            - {name: tls, mountPath: /tls}
      containers:
        - name: node
          image: registry.example/zconsensus
          env:
            - name: ZCONSENSUS_NODE__NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          ports: [{name: peer, containerPort: 7001}, {name: client, containerPort: 8001}]
          resources:
            requests: {memory: 1Gi} # enough for any database; fields and keys are in memory, and may need more
          lifecycle:
            preStop: {sleep: {seconds: 5}} # it serves until the service has stopped sending it requests
          livenessProbe:
            httpGet: {path: /health, port: client, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5 # a node with a large state can pause for longer than the default of 1 s
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ready, port: client, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2 # until then, the service sends reads to a pod that stands aside, and they fail
          securityContext: *restricted
          volumeMounts:
            - {name: data, mountPath: /var/lib/zconsensus}
            - {name: configuration, mountPath: /etc/zconsensus}
            - {name: temporary, mountPath: /tmp}
            - {name: tls, mountPath: /tls}
            - {name: tokens, mountPath: /tokens}
      volumes:
        - name: members
          secret: {secretName: zconsensus-members}
        - name: tokens
          secret: {secretName: zconsensus-tokens, defaultMode: 0400}
        - name: configuration
          configMap: {name: zconsensus}
        - name: tls
          emptyDir: {medium: Memory}
        - name: temporary
          emptyDir: {}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}} # seven times a database in SQLite, plus 1 GB: enough for 2.9 GB
