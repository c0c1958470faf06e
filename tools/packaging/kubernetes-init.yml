# Founds the cluster of kubernetes.yml, once. The Job has its own file, because Kubernetes refuses any change of a Job's
# image. If the Job runs again, the founding is refused, and the second command confirms that the cluster exists.
apiVersion: batch/v1
kind: Job
metadata:
  name: ringkv-init
spec:
  backoffLimit: 20
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: init
          image: ringkv:0.4.0
          command:
            - sh
            - -c
            - >-
              kvctl cluster init --nodes 3 --tls-dir /etc/ringkv/tls
              --credential-out /etc/ringkv/admin/admin.credential ||
              kvctl cluster settings --credential-file /etc/ringkv/admin/admin.credential
          env:
            - {name: RINGKV_SEEDS, value: "ringkv:7400"}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tls, mountPath: /etc/ringkv/tls, readOnly: true}
            - {name: admin, mountPath: /etc/ringkv/admin, readOnly: true}
      volumes:
        - {name: tls, secret: {secretName: ringkv-tls, defaultMode: 0440}}
        - {name: admin, secret: {secretName: ringkv-admin, defaultMode: 0440}}
