# A cluster of three nodes, each a store and a placement member. Needs Kubernetes 1.27 or later,
# and three machines. Set `image` to your build of the Dockerfile. Then, for the namespace `default`:
#
#   esker cert create-ca --certs-dir certs
#   esker cert create-node '*.esker.default.svc' --certs-dir certs --out node
#   kubectl create secret generic esker-certs --from-file node
#   kubectl apply -f esker.yaml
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
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: esker
  labels:
    app.kubernetes.io/name: esker
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: esker
  policyTypes: [Ingress]
  ingress:
    # The nodes, and the clients of this namespace. Each still needs a certificate.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: esker
        - podSelector:
            matchLabels:
              esker-client: "true"
      ports:
        - port: 2379
    # Health and metrics, which have no keys or values, for monitoring in any namespace.
    - from:
        - namespaceSelector: {}
      ports:
        - port: 9090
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
  # Time for leaders to return to a restarted store before an update stops the next.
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
          # Two pods on one machine would let its failure take a majority.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: esker
      containers:
        - name: esker
          image: esker:0.3.0
          args:
            - start
            - --config=/etc/esker/esker.toml
            - --certs-dir=/etc/esker-certs
            - --data-dir=/var/lib/esker
            - --labels=host=$(NODE)
            - --listen=0.0.0.0:2379
            - --probe-listen=0.0.0.0:9090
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
            - name: NODE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            # For `kubectl exec esker-0 -- esker status`.
            - name: ESKER_CERTS_DIR
              value: /etc/esker-certs
            - name: ESKER_PLACEMENT
              value: $(POD).esker.$(NAMESPACE).svc:2379
          ports:
            - name: grpc
              containerPort: 2379
            - name: probes
              containerPort: 9090
          # A node may migrate its directory or replay its log before it responds: allow an hour.
          startupProbe:
            httpGet:
              path: /healthz
              port: probes
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          # /healthz responds without a quorum, so a node that waits for the others is not killed.
          livenessProbe:
            httpGet:
              path: /healthz
              port: probes
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A restarted pod is ready once its replicas have caught up, and a drain evicts no other before.
          readinessProbe:
            httpGet:
              path: /readyz
              port: probes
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
            - name: certs
              mountPath: /etc/esker-certs
              readOnly: true
      volumes:
        - name: certs
          secret:
            secretName: esker-certs
            # 0440: the pod's group reads the key.
            defaultMode: 288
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
