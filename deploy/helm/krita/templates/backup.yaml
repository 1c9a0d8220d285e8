{{- /* The pod of a backup command. Takes a list: the root context, the component, and the arguments of `kritactl backup`
or `kritactl standby`. */}}
{{- define "krita.backupTemplate" -}}
{{- $root := first . -}}
{{- $component := index . 1 -}}
{{- $command := eq $component "standby" | ternary "standby" "backup" -}}
{{- $backup := index $root.Values $command -}}
{{- $tokenSecret := $backup.tokenSecret | default (include "krita.tokenSecret" $root) -}}
{{- if $backup.serviceAccountToken -}}
{{- if or $backup.tokenSecret (not (and $backup.serviceAccountName (($root.Values.jwt).serviceAccounts).issuer)) -}}
{{- fail (printf "%s.serviceAccountToken requires serviceAccountName and jwt.serviceAccounts.issuer, and no tokenSecret" $command) -}}
{{- end -}}
{{- $tokenSecret = "" -}}
{{- end -}}
metadata:
  labels: {{ merge (include "krita.selector" (list $root $component) | fromYaml) (default dict $root.Values.podLabels) | toJson }}
  annotations: {{ toJson $root.Values.podAnnotations }}
spec:
  {{- include "krita.pod" $root | nindent 2 }}
  securityContext: {{ include "krita.podSecurityContext" $root }}
  restartPolicy: {{ eq $component "prune" | ternary "OnFailure" "Always" }}
  # The commands are safe to kill at any time.
  terminationGracePeriodSeconds: 5
  {{- with $backup.serviceAccountName }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  containers:
    - name: {{ $component }}
      {{- include "krita.image" $root | nindent 6 }}
      command: {{ concat (list "kritactl" $command) (last .) | toJson | replace "$" "$$" }}
      env: {{ prepend (default list $backup.env) (dict "name" "KRITA_PROFILE" "value" "/etc/krita") | toJson }}
      envFrom: {{ toJson $backup.envFrom }}
      resources: {{ toJson $backup.resources }}
      securityContext:
        {{- include "krita.containerSecurity" $root | nindent 8 }}
      volumeMounts:
        - {name: profile, mountPath: /etc/krita, readOnly: true}
        # For the catalog key, and for the temporary files of a restore under `kubectl exec`.
        - {name: scratch, mountPath: /var/tmp}
        {{- if $backup.identitySecret }}
        - {name: identity, mountPath: /etc/krita-identity, readOnly: true}
        {{- end }}
        {{- if $backup.existingClaim }}
        - {name: backups, mountPath: /backups}
        {{- end }}
  volumes:
    - {{ include "krita.clientProfile" (list $root $tokenSecret) | indent 6 | trim }}
    - {name: scratch, emptyDir: {}}
    {{- with $backup.identitySecret }}
    - {name: identity, secret: {secretName: {{ quote . }}, defaultMode: 288}}
    {{- end }}
    {{- with $backup.existingClaim }}
    - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
    {{- end }}
{{- end }}

{{- $backup := .Values.backup }}
{{- if $backup.enabled }}
{{- if not (or (hasPrefix "s3://" $backup.location) (and $backup.existingClaim (hasPrefix "/backups/" (printf "%s/" (clean $backup.location))))) }}
{{- fail "backup.location must be s3://BUCKET/PATH, or a directory under /backups together with backup.existingClaim" }}
{{- end }}
{{- $arguments := list "continuous" $backup.location "--base-every" $backup.baseEvery "--max-outage" $backup.maxOutage "--keep-running" }}
{{- range $backup.recipients }}
{{- $arguments = concat $arguments (list "--recipient" .) }}
{{- end }}
{{- if $backup.recipients }}
{{- $arguments = concat $arguments (list "--catalog-key" "/var/tmp/catalog.key") }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "krita.name" . }}-backup
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "krita.labels" (list . "backup") | nindent 4 }}
spec:
  # A location admits only one archiver.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "krita.selector" (list . "backup") | nindent 6 }}
  template:
    {{- include "krita.backupTemplate" (list . "backup" $arguments) | nindent 4 }}
{{- if $backup.keep }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "krita.name" . }}-prune
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "krita.labels" (list . "prune") | nindent 4 }}
spec:
  schedule: {{ quote $backup.pruneSchedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        {{- include "krita.backupTemplate" (list . "prune" (list "prune" $backup.location "--keep" $backup.keep "--yes")) | nindent 8 }}
{{- end }}
{{- end }}
