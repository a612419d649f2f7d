# A cluster of three nodes, each a store and a placement member. Needs Kubernetes 1.27 or later.
# Set `image` to your build of the Dockerfile, then: kubectl apply -f esker.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: esker
  labels:
    app.kubernetes.io/name: esker
data:
  # Keep `memory-mib` below the container's memory limit, which also covers the page cache.
  esker.toml: |
    memory-mib = 2048
---
apiVersion: v1
kind: Service
metadata:
  name: esker
  labels:
    app.kubernetes.io/name: esker
spec:
  clusterIP: None
  # No node is ready before it has reached the others by name.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: esker
  ports:
    - name: grpc
      port: 2379
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: esker
  labels:
    app.kubernetes.io/name: esker
spec:
  # Three replicas tolerate one failure, however many stores there are.
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: esker
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: esker
  labels:
    app.kubernetes.io/name: esker
spec:
  serviceName: esker
  # Further pods are stores only. Run `esker store drain ID --wait` before you scale down.
  replicas: 3
  # The first start needs all three placement members at once. Updates still go pod by pod.
  podManagementPolicy: Parallel
  # Time for a restarted store to catch up before an update stops the next.
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: esker
  template:
    metadata:
      labels:
        app.kubernetes.io/name: esker
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 90
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          # Preferred, so that a test cluster of one machine works. In production, require it.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: esker
      containers:
        - name: esker
          image: esker:0.3.0
          args:
            - start
            - --config=/etc/esker/esker.toml
            - --data-dir=/var/lib/esker
            - --listen=0.0.0.0:2379
            - --advertise=$(POD).esker.$(NAMESPACE).svc:2379
            - --join=esker-0.esker.$(NAMESPACE).svc:2379,esker-1.esker.$(NAMESPACE).svc:2379,esker-2.esker.$(NAMESPACE).svc:2379
          env:
            - name: POD
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          ports:
            - name: grpc
              containerPort: 2379
          # A node may migrate its directory or replay its log before it responds: allow an hour.
          startupProbe:
            httpGet:
              path: /status
              port: grpc
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          # /status responds without a quorum, so a node that waits for the others is not killed.
          livenessProbe:
            httpGet:
              path: /status
              port: grpc
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Serving once the store is open and known to placement.
          readinessProbe:
            grpc:
              port: 2379
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests:
              cpu: "1"
              memory: 3Gi
            limits:
              memory: 3Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/esker
            - name: config
              mountPath: /etc/esker
              readOnly: true
      volumes:
        - name: config
          configMap:
            name: esker
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
