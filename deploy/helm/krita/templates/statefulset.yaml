{{- $name := include "krita.name" . }}
{{- $template := include "krita.nodeTemplate" . }}
{{- $checksum := fromYaml $template | toJson | sha256sum }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- /*
A rolling update starts at the highest pod, and does not check the lower ones. If one of those is not ready, two nodes
would be down at once. If only the highest pods are not ready, as after a bad upgrade, the update is safe.
*/}}
{{- if and $running (not .Values.allowUnsafeRestart) (ne $checksum (dig "metadata" "annotations" "checksum/template" "" $running)) }}
{{- $unready := "" }}
{{- range $ordinal := until (int $running.spec.replicas) }}
{{- $pod := printf "%s-%d" $name $ordinal }}
{{- $isReady := false }}
{{- $found := lookup "v1" "Pod" $.Release.Namespace $pod }}
{{- range dig "status" "conditions" list $found }}
{{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) }}
{{- end }}
{{- /* A pod that is shutting down counts as ready until its probes fail. */}}
{{- if or (not $isReady) (dig "metadata" "deletionTimestamp" "" $found) }}
{{- $unready = $pod }}
{{- else if $unready }}
{{- fail (printf "cannot restart %s while %s is not ready: wait until it is, or accept an outage with --set allowUnsafeRestart=true" $pod $unready) }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "krita.labels" (list . "node") | nindent 4 }}
  annotations:
    checksum/template: {{ quote $checksum }}
spec:
  replicas: {{ int .Values.replicaCount }}
  serviceName: {{ $name }}-nodes
  # No node is ready before a majority runs, so the pods must not wait for each other.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels:
      {{- include "krita.selector" (list . "node") | nindent 6 }}
  template:
    {{- $template | nindent 4 }}
  # The claims outlive their pods. With `whenScaled: Delete`, scaling to zero would erase the cluster.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.storage.size }}}
