---
# The endpoint of Kinesis clients is $scheme://$name-kinesis.$namespace.svc:$port.
apiVersion: v1
kind: Service
metadata:
  name: $name-kinesis
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
$ip_family  selector: {corfu-log/set: $name-kinesis}
  ports:
    - {name: kinesis, port: $port}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: $name-kinesis
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {corfu-log/set: $name-kinesis}
---
# The Kinesis gateways. They keep their state in the log, and any of them answers any request.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: $name-kinesis
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
  replicas: $count
  selector:
    matchLabels: {corfu-log/set: $name-kinesis}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: corfu-log
        app.kubernetes.io/instance: "$name"
        app.kubernetes.io/component: kinesis
        corfu-log/set: $name-kinesis
    spec:
      automountServiceAccountToken: false
      # On SIGTERM a gateway finishes the requests in progress.
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {corfu-log/set: $name-kinesis}}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {corfu-log/set: $name-kinesis}}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: server
          image: "$image"
          command: [corfu, gateway, kinesis, --listen, "$wildcard:$port"$options]
          env:
            - {name: CORFU_CLUSTER, value: "$cluster"}
            - {name: CREDENTIALS_DIRECTORY, value: /run/corfu}
          ports:
            - {name: kinesis, containerPort: $port}
          # A gateway starts listening only when it is ready to serve.
          readinessProbe: {tcpSocket: {port: kinesis}, periodSeconds: 5}
          startupProbe: {tcpSocket: {port: kinesis}, periodSeconds: 5, failureThreshold: 720}
          # The kernel accepts connections even for a hung process, so wait until the gateway closes one.
          livenessProbe:
            exec: {command: [python, -c, "$probe"]}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: 500m, memory: 768Mi}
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
