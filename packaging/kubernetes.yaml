# Runs three Maree-DB nodes on three machines of a Kubernetes cluster. See docs/containers.md.
# Set the machines' addresses (peers), the image and a storage class for local volumes (storageClassName).
apiVersion: v1
kind: ConfigMap
metadata:
  name: mareedb
data:
  maree-db.toml: |
    [cluster]
    enabled = true
    peers = ["192.168.1.10:7001", "192.168.1.11:7001", "192.168.1.12:7001"]
---
# The client endpoint. It routes only to nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: mareedb
spec:
  selector:
    app: mareedb
  ports:
    - name: rest
      port: 8080
    - name: grpc
      port: 7001
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: mareedb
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
spec:
  serviceName: mareedb
  replicas: 3
  # Start the pods in parallel, because the cluster forms only when all nodes are running.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: mareedb
  template:
    metadata:
      labels:
        app: mareedb
    spec:
      # Use the host's address, because a pod's address changes when the pod is recreated.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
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
        storageClassName: local
        resources:
          requests:
            storage: 20Gi
