---
# Gives each archiver its own DNS name, which it advertises to clients and to the other archivers.
apiVersion: v1
kind: Service
metadata:
  name: $name-archiver
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
$ip_family  clusterIP: None
  publishNotReadyAddresses: true
  selector: {corfu-log/set: $name-archiver}
  ports:
    - {name: archive, protocol: UDP, port: $port}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: $name-archiver
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {corfu-log/set: $name-archiver}
---
# The archivers. Without S3, their volumes hold the archive, and an archiver with an empty volume
# copies its files from the others.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: $name-archiver
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
  serviceName: $name-archiver
  replicas: $count
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  # A change takes effect with: corfu deploy restart FILE --platform kubernetes
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: {corfu-log/set: $name-archiver}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: corfu-log
        app.kubernetes.io/instance: "$name"
        app.kubernetes.io/component: archiver
        corfu-log/set: $name-archiver
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
$spread      affinity:
        podAntiAffinity:
$apart          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector: {matchLabels: {corfu-log/set: $name-archiver}}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: server
          image: "$image"
          command: [corfu, archive, start, --data, /data/archive, --listen, "$wildcard:$port",
                    --advertise, "$$(POD).$name-archiver.$namespace.svc:$port"$machine_option$options]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
$node_env            - {name: CORFU_CLUSTER, value: "$cluster"}
            - {name: CREDENTIALS_DIRECTORY, value: /run/corfu}
          # The AWS_* variables for an archive in S3. Restart the pods after changing them.
          envFrom:
            - secretRef: {name: $name-s3, optional: $lacks_store}
          ports:
            - {name: archive, protocol: UDP, containerPort: $port}
          # Without keys, an archiver listens only once a replica has told it the cluster's id.
          startupProbe:
            exec: {command: [corfu, alive, "$loopback:$port"]}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          livenessProbe:
            exec: {command: [corfu, alive, "$loopback:$port"]}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          # The disruption budget then allows no eviction while a copy of the archive is incomplete.
          readinessProbe:
            exec: {command: [corfu, alive, "$loopback:$port", --archive]}
            periodSeconds: 10
            timeoutSeconds: 8
          resources:
            requests: {cpu: 500m, memory: 1Gi}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: key, mountPath: /run/corfu, readOnly: true}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      volumes:
        - name: key
          secret: {secretName: $name-key, optional: $is_open, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
$storage_class        resources: {requests: {storage: $disk}}
