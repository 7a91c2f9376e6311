---
# $about
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: $stateful_set
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
  serviceName: "$name"
  replicas: $count
  # A pod's ordinal is the id of its server.
  ordinals: {start: $first}
  # No pod is ready until all are running.
  podManagementPolicy: Parallel
  # Kubernetes would roll all StatefulSets at once, whatever the disruption budget says. A change
  # therefore stops no pod, and takes effect with: corfu deploy restart FILE --platform kubernetes
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: $selector
  template:
    metadata:
      labels:
        app.kubernetes.io/name: corfu-log
        app.kubernetes.io/instance: "$name"
        app.kubernetes.io/component: $role
        corfu-log/server: "yes"
        corfu-log/set: $set
$zone_label    spec:
$node_selector      automountServiceAccountToken: false
      # On SIGTERM a server makes accepted requests durable and answers them, in well under a second.
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
$apart          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/instance: "$name", app.kubernetes.io/component: $role}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Does nothing if the folder is already formatted. After the cluster's first start, an empty
        # volume replaces a lost one: a unit becomes a spare, and a replica needs a majority of the others.
        - name: format
          image: "$image"
          command: [corfu, deploy, format, $keys_flag/etc/corfu/bootstrap.json, "$role-$$(ID)", /data/server,
                    --replace, --journal-mb, "$journal_mb"]
          env: &environment
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: CORFU_FIRST_START_UNTIL
              valueFrom: {configMapKeyRef: {name: $name-first-start, key: until, optional: true}}
            - {name: CORFU_CLUSTER, value: "$cluster"}
            - {name: CREDENTIALS_DIRECTORY, value: /run/corfu}
$restore_env          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: bootstrap, mountPath: /etc/corfu}
            - {name: key, mountPath: /run/corfu, readOnly: true}
          securityContext: &least
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      containers:
        - name: server
          image: "$image"
          command:
$command
          env: *environment
          ports:
            - {name: log, protocol: UDP, containerPort: $port}
          # A server recovers its journal before it responds. An hour is longer than any recovery takes.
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
          readinessProbe:
            exec: {command: [corfu, alive, "$loopback:$port", --whole]}
            periodSeconds: 10
            timeoutSeconds: 8
          resources:
            requests: {cpu: $cpu, memory: $memory}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: key, mountPath: /run/corfu, readOnly: true}
          securityContext: *least
      volumes:
        - name: bootstrap
          configMap: {name: $name-bootstrap}
        - name: key
          secret: {secretName: $name-key, optional: $is_open, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
$storage_class        resources: {requests: {storage: $disk}}
