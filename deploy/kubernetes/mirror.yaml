---
# A mirror. It keeps its state in the log, and a second pod is harmless. Delete it after a promotion.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: $name-$server
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
  replicas: 1
  selector:
    matchLabels: {corfu-log/set: $name-$server}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: corfu-log
        app.kubernetes.io/instance: "$name"
        app.kubernetes.io/component: mirror
        corfu-log/set: $name-$server
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: server
          image: "$image"
          command: $command
          env:
            - {name: CORFU_CLUSTER, value: "$cluster"}
            - {name: CREDENTIALS_DIRECTORY, value: /run/corfu}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          volumeMounts:
            - {name: keys, mountPath: /run/corfu, readOnly: true}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      volumes:
        # corfu.key is an admin key of this cluster, and source.key a reader key of the source.
        - name: keys
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: $name-mirror-key, optional: $is_open}
              - secret: {name: $name-$server-source, optional: $is_source_open}
