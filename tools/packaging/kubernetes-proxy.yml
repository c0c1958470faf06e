# Redis proxies for the cluster of kubernetes.yml. They need the Secrets ringkv-proxy and ringkv-proxy-tls; see
# docs/deploy/containers.md.
apiVersion: v1
kind: Service
metadata:
  name: ringkv-proxy
spec:
  selector: {app.kubernetes.io/name: ringkv-proxy}
  # A SCAN that moves to another proxy costs that one a search for its cursor.
  sessionAffinity: ClientIP
  ports:
    - {name: redis, port: 6380, targetPort: redis}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ringkv-proxy
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: ringkv-proxy}
  template:
    metadata:
      labels: {app.kubernetes.io/name: ringkv-proxy}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: kvproxy
          image: ringkv:0.4.0
          command:
            - kvproxy
            - --listen=0.0.0.0:6380
            - --seeds=ringkv:7400
            - --credential-file=/etc/ringkv/proxy/proxy.credential
            - --tls-dir=/etc/ringkv/tls
            - --log-format=json
          ports:
            - {name: redis, containerPort: 6380}
          resources:
            requests: {cpu: 250m, memory: 1Gi}
            limits: {memory: 1Gi}
          # The proxy listens once it has connected to the cluster.
          readinessProbe:
            tcpSocket: {port: redis}
            periodSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: credential, mountPath: /etc/ringkv/proxy, readOnly: true}
            - {name: tls, mountPath: /etc/ringkv/tls, readOnly: true}
      volumes:
        - {name: credential, secret: {secretName: ringkv-proxy, defaultMode: 0440}}
        - {name: tls, secret: {secretName: ringkv-proxy-tls, defaultMode: 0440}}
