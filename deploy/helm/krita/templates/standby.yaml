{{- $standby := .Values.standby }}
{{- if and $standby $standby.enabled }}
{{- if not (or (hasPrefix "s3://" $standby.location) (and $standby.existingClaim (hasPrefix "/backups/" (printf "%s/" (clean $standby.location))))) }}
{{- fail "standby.location must be s3://BUCKET/PATH, or a directory under /backups together with standby.existingClaim" }}
{{- end }}
{{- /* A Deployment restarts a container even after exit code 0, so the follower must outlast a promotion. */}}
{{- $arguments := list "follow" $standby.location "--keep-running" }}
{{- if $standby.identitySecret }}
{{- $arguments = concat $arguments (list "--identity" "/etc/krita-identity/key.txt") }}
{{- end }}
{{- if $standby.discardData }}
{{- $arguments = append $arguments "--discard-data" }}
{{- end }}
{{- if $standby.replaceData }}
{{- $arguments = concat $arguments (list "--replace-data" $standby.replaceData) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "krita.name" . }}-standby
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "krita.labels" (list . "standby") | nindent 4 }}
spec:
  # Only one follower can write at a time.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "krita.selector" (list . "standby") | nindent 6 }}
  template:
    {{- include "krita.backupTemplate" (list . "standby" $arguments) | nindent 4 }}
{{- end }}
