# A secured cluster of three nodes, which kubernetes-init.yml founds. It needs the Secrets ringkv-tls and ringkv-admin;
# see docs/deploy/containers.md.

# The Service's name is the seed of all nodes and clients. Prometheus finds the pods by its SRV records.
apiVersion: v1
kind: Service
metadata:
  name: ringkv
spec:
  clusterIP: None
  # The nodes must find each other before they can be ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: ringkv}
  ports:
    - {name: ringkv, port: 7400, protocol: TCP}
    - {name: gossip, port: 7400, protocol: UDP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ringkv
spec:
  serviceName: ringkv
  replicas: 3
  # No node is ready without a majority, so the pods must not wait for each other.
  podManagementPolicy: Parallel
  # A rolling update of Kubernetes would stop a pod while another one is down. `kvctl node restart` asks the cluster.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: ringkv}
  template:
    metadata:
      labels: {app.kubernetes.io/name: ringkv}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      affinity:
        # Two replicas on one machine would fail together.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: ringkv}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: ringkv}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        fsGroupChangePolicy: OnRootMismatch
        # This profile usually blocks io_uring. The node then uses epoll.
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: kvnode
          image: ringkv:0.4.0
          command:
            - kvnode
            - --listen=0.0.0.0:7400
            # Cluster DNS keeps a restarted pod's old address for 30 s. The cluster announces the new one at once.
            - --advertise=$(POD_IP):7400
            - --name=$(POD_NAME)
            - --rack=$(ZONE)
            - --seeds=ringkv.$(POD_NAMESPACE).svc:7400
            # The volume's root belongs to root, so the node creates a directory of its own.
            - --data-dir=/var/lib/ringkv/data
            - --tls-dir=/etc/ringkv/tls
            # One store for each requested CPU. A restart can raise the count, but never lower it.
            - --stores=2
            - --pin=none
            - --log-format=json
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            # Kubernetes copies this label from the machine. Without it, the node has no rack.
            - {name: ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
          ports:
            - {name: ringkv, containerPort: 7400, protocol: TCP}
            - {name: gossip, containerPort: 7400, protocol: UDP}
          # The node takes 70% of the memory limit as its budget. A CPU limit would pause it, and cause elections.
          resources:
            requests: {cpu: "2", memory: 4Gi}
            limits: {memory: 4Gi}
          # /livez also succeeds during a long recovery, so no startup probe is needed.
          livenessProbe:
            httpGet: {path: /livez, port: 7400}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: 7400}
            periodSeconds: 2
            timeoutSeconds: 3
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/ringkv}
            - {name: tls, mountPath: /etc/ringkv/tls, readOnly: true}
      volumes:
        - {name: tls, secret: {secretName: ringkv-tls, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
---
# With 3 replicas, a shard needs all but one of its nodes.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ringkv
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: ringkv}
---
# The administrator's command line: `kubectl exec deploy/ringkv-admin -- kvctl status`. It outlasts a restart of the
# nodes, and reaches their addresses.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ringkv-admin
spec:
  # With two pods, `kubectl exec` could pick the one of the old release.
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: ringkv-admin}
  template:
    metadata:
      labels: {app.kubernetes.io/name: ringkv-admin}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 1
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: admin
          image: ringkv:0.4.0
          command: [sleep, infinity]
          env:
            - {name: RINGKV_SEEDS, value: "ringkv:7400"}
            - {name: RINGKV_CREDENTIAL_FILE, value: /etc/ringkv/admin/admin.credential}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: admin, mountPath: /etc/ringkv/admin, readOnly: true}
      volumes:
        - {name: admin, secret: {secretName: ringkv-admin, defaultMode: 0440}}
