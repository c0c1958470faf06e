# A daily encrypted backup of the cluster of ../kubernetes.yml. It needs the Secrets ringkv-backup and
# ringkv-backup-location; see docs/protect/backup.md.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: ringkv-backup
spec:
  schedule: "0 2 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A failed backup resumes, and a degraded one is repeated.
      backoffLimit: 3
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 7400
            runAsGroup: 7400
            fsGroup: 7400
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: ringkv:0.4.0
              command:
                - sh
                - -c
                # The prune also follows a failed backup, because that frees a full location.
                - |
                  kvctl backup create "$LOCATION" --resume --verify --key-file /etc/ringkv/backup/backup.key
                  created=$?
                  kvctl backup prune "$LOCATION" --keep 7 --keep-within 30d --key-file /etc/ringkv/backup/backup.key
                  exit $((created ? created : $?))
              env:
                - {name: RINGKV_SEEDS, value: "ringkv:7400"}
                - {name: RINGKV_CREDENTIAL_FILE, value: /etc/ringkv/backup/backup.credential}
              # LOCATION and the AWS_ variables
              envFrom:
                - secretRef: {name: ringkv-backup-location}
              resources:
                requests: {cpu: "1", memory: 512Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backup, mountPath: /etc/ringkv/backup, readOnly: true}
          volumes:
            - {name: backup, secret: {secretName: ringkv-backup, defaultMode: 0440}}
