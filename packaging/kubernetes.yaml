# Runs three Maree-DB nodes in a Kubernetes cluster. See docs/containers.md.
# Set the image. If you change the namespace, or your cluster's domain is not cluster.local, change the peers too.
apiVersion: v1
kind: Namespace
metadata:
  name: mareedb
  labels:
    pod-security.kubernetes.io/enforce: restricted
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: mareedb
  namespace: mareedb
data:
  # Keep the full names. A pod finds its own in /etc/hosts, and so does not depend on DNS to recognise itself.
  maree-db.toml: |
    [cluster]
    enabled = true
    peers = [
        "mareedb-0.mareedb-peers.mareedb.svc.cluster.local:7001",
        "mareedb-1.mareedb-peers.mareedb.svc.cluster.local:7001",
        "mareedb-2.mareedb-peers.mareedb.svc.cluster.local:7001",
    ]

    [etcd]
    enabled = true

    # A sidecar or a port forwarder would look like a user of the pod's machine.
    [security]
    local_users = false

    # The names of the client Service, and of the pods.
    [tls]
    names = [
        "mareedb",
        "mareedb.mareedb",
        "mareedb.mareedb.svc",
        "mareedb.mareedb.svc.cluster.local",
        "*.mareedb-peers.mareedb.svc.cluster.local",
    ]
---
# Gives each pod its name. The names must resolve before the pods are ready, because readiness needs a quorum.
apiVersion: v1
kind: Service
metadata:
  name: mareedb-peers
  namespace: mareedb
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: mareedb
  ports:
    - name: grpc
      port: 7001
---
# The client endpoint. It routes only to nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: mareedb
  namespace: mareedb
spec:
  selector:
    app: mareedb
  ports:
    - name: rest
      port: 8080
    - name: grpc
      port: 7001
    - name: etcd
      port: 2379
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: mareedb
  namespace: mareedb
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: mareedb
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: mareedb
  namespace: mareedb
spec:
  serviceName: mareedb-peers
  replicas: 3
  # Start the pods in parallel, because the cluster forms only when all nodes are running.
  podManagementPolicy: Parallel
  # A pod is ready once the leader reaches it. The third pod may have its old address in a DNS cache for this long.
  minReadySeconds: 30
  selector:
    matchLabels:
      app: mareedb
  template:
    metadata:
      labels:
        app: mareedb
    spec:
      automountServiceAccountToken: false
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: mareedb
      # Allow 5 s to drain and 10 s to stop, plus a margin.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: mareedb
          image: mareedb
          ports:
            - name: rest
              containerPort: 8080
            - name: grpc
              containerPort: 7001
            - name: etcd
              containerPort: 2379
          startupProbe:
            httpGet:
              path: /healthz
              port: rest
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet:
              path: /healthz
              port: rest
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: rest
            periodSeconds: 1
            failureThreshold: 2
          # By default, a node starts at most one gateway worker and one storage shard for each 512 MiB of its memory
          # limit. Raise the limit to use more cores (docs/threads.md).
          resources:
            requests:
              cpu: 500m
              memory: 512Mi
            limits:
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: data
              mountPath: /var/lib/mareedb
            - name: config
              mountPath: /etc/mareedb
      volumes:
        - name: config
          configMap:
            name: mareedb
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 20Gi
