---
# Pulsar clients look topics up at $name-pulsar.$namespace.svc:$port, and then connect to each pod by its name.
apiVersion: v1
kind: Service
metadata:
  name: $name-pulsar
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
$ip_family  clusterIP: None
  # A gateway is assigned topics before its readiness probe has run, so its name must already resolve.
  publishNotReadyAddresses: true
  selector: {corfu-log/set: $name-pulsar}
  ports:
    - {name: pulsar, port: $port}
    - {name: admin, port: $http_port}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: $name-pulsar
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {corfu-log/set: $name-pulsar}
---
# The Pulsar gateways. They keep their state in the log, and are a StatefulSet only to have stable names.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: $name-pulsar
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
  serviceName: $name-pulsar
  replicas: $count
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {corfu-log/set: $name-pulsar}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: corfu-log
        app.kubernetes.io/instance: "$name"
        app.kubernetes.io/component: pulsar
        corfu-log/set: $name-pulsar
    spec:
      automountServiceAccountToken: false
      # On SIGTERM a gateway hands its topics over to the other gateways.
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {corfu-log/set: $name-pulsar}}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {corfu-log/set: $name-pulsar}}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: server
          image: "$image"
          command: [corfu, gateway, pulsar, --listen, "$wildcard:$port", --http-listen, "$wildcard:$http_port",
                    --advertise, "$$(POD).$name-pulsar.$namespace.svc:$port"$options]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: CORFU_CLUSTER, value: "$cluster"}
            - {name: CREDENTIALS_DIRECTORY, value: /run/corfu}
          ports:
            - {name: pulsar, containerPort: $port}
            - {name: admin, containerPort: $http_port}
          # A gateway starts listening only when it is ready to serve.
          readinessProbe: {tcpSocket: {port: pulsar}, periodSeconds: 5}
          startupProbe: {tcpSocket: {port: pulsar}, periodSeconds: 5, failureThreshold: 720}
          # The kernel accepts connections even for a hung process, so wait until the gateway closes one.
          livenessProbe:
            exec: {command: [python, -c, "$probe"]}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: 500m, memory: 1Gi}
          volumeMounts:
            - {name: key, mountPath: /run/corfu, readOnly: true}$more_mounts
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      volumes:
        # A writer key, which can be created only once the cluster is running. The pods wait for it.
        - name: key
          secret: {secretName: $name-gateway-key, optional: $is_open, defaultMode: 0440}$more_volumes
