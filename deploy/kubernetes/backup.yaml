---
# Adds a restore point to the backup every 30 seconds.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: $name-backup
  namespace: "$namespace"
  labels: {app.kubernetes.io/name: corfu-log, app.kubernetes.io/instance: "$name"}
spec:
  replicas: 1
  # Only one process may write to a backup at a time.
  strategy: {type: Recreate}
  selector:
    matchLabels: {corfu-log/set: $name-backup}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: corfu-log
        app.kubernetes.io/instance: "$name"
        app.kubernetes.io/component: backup
        corfu-log/set: $name-backup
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
          envFrom:
            - secretRef: {name: $name-s3}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          volumeMounts:
            - {name: key, mountPath: /run/corfu, readOnly: true}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      volumes:
        # An admin key, which can be created only once the cluster is running. The pod waits for it.
        - name: key
          secret: {secretName: $name-backup-key, optional: $is_open, defaultMode: 0440}
