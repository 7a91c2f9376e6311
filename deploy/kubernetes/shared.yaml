# The cluster "$name" for Kubernetes 1.32 or newer: kubectl apply -f FILE
#
# Keep this file: it names the servers and is used to format their folders. See docs/operate/deploy.md for
# how to operate them. Keys are not in this file, but in the secrets whose names end in -key.
# Without keys, anyone who can reach a server can read, append and trim (docs/operate/security.md).

# Gives each server its own DNS name, even while it is starting: POD.$name.$namespace.svc
apiVersion: v1
kind: Service
metadata:
  name: "$name"
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
$ip_family  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/instance: "$name", corfu-log/server: "yes"}
  ports:
    - {name: sequencer, protocol: UDP, port: $replica_port}
    - {name: storage, protocol: UDP, port: $unit_port}
---
# The description that every server is formatted with. It must not change, or the folders would not match.
apiVersion: v1
kind: ConfigMap
metadata:
  name: $name-bootstrap
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
immutable: true
data:
  bootstrap.json: |
$bootstrap
---
# Until this time, a server with an empty volume may found the cluster, unless a replica reports that it
# has started. Delete this ConfigMap once the cluster is running. If it has never run, you may extend the time.
apiVersion: v1
kind: ConfigMap
metadata:
  name: $name-first-start
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
data:
  until: "$first_start_until"
---
# Servers are ready only while the whole cluster is healthy. Draining a node therefore evicts one server
# at a time, and none while a copy is missing.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "$name"
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/instance: "$name", corfu-log/server: "yes"}
---
apiVersion: v1
kind: Secret
metadata:
  name: $name-console
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
stringData:
  token: "$token"
---
apiVersion: v1
kind: Service
metadata:
  name: $name-console
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
$ip_family  # /metrics must stay reachable while the cluster has no leader.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/instance: "$name", corfu-log/server: "no"}
  ports:
    - {name: http, port: $console_port}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: $name-console
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/instance: "$name", corfu-log/server: "no"}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: corfu-log
        app.kubernetes.io/instance: "$name"
        corfu-log/server: "no"
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: console
          image: "$image"
          command: [corfu, console, --listen, "$wildcard:$console_port"$options]
          env:
            - {name: CORFU_CLUSTER, value: "$cluster"}
            - {name: CREDENTIALS_DIRECTORY, value: /run/corfu}
            - name: CORFU_CONSOLE_TOKEN
              valueFrom: {secretKeyRef: {name: $name-console, key: token}}
          ports:
            - {name: http, containerPort: $console_port}
          livenessProbe: {httpGet: {path: /livez, port: http, scheme: $console_scheme}, periodSeconds: 10, failureThreshold: 6}
          # Returns 503 while the cluster has no leader.
          readinessProbe: {httpGet: {path: /readyz, port: http, scheme: $console_scheme}, periodSeconds: 10, timeoutSeconds: 5}
          resources:
            requests: {cpu: 50m, memory: 100Mi}
          volumeMounts:
            - {name: key, mountPath: /run/corfu, readOnly: true}$more_mounts
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      volumes:
        # A reader key, which can be created only once the cluster is running. The pod waits for it.
        - name: key
          secret: {secretName: $name-console-key, optional: $is_open, defaultMode: 0440}$more_volumes
