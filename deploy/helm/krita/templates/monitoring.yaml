{{- $labels := merge (include "krita.labels" (list . "monitoring") | fromYaml) (default dict .Values.monitoring.labels) }}
{{- if .Values.monitoring.podMonitor.enabled }}
{{- if not .Values.monitoring.podMonitor.tokenSecret }}
{{- fail "monitoring.podMonitor.tokenSecret must name a secret with a token: create one with `kritactl token create standby-prometheus --monitor`" }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "krita.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels:
      {{- include "krita.selector" (list . "node") | nindent 6 }}
  podMetricsEndpoints:
    - port: https
      scheme: https
      interval: {{ quote .Values.monitoring.podMonitor.interval }}
      authorization:
        credentials: {name: {{ quote .Values.monitoring.podMonitor.tokenSecret }}, key: token}
      tlsConfig:
        serverName: {{ include "krita.serviceHost" . }}
        ca:
          secret: {name: {{ include "krita.tlsSecret" . | quote }}, key: ca.crt}
      relabelings:
        # The rules and the dashboard expect this job name, and an instance that survives a change of address.
        - {action: replace, targetLabel: job, replacement: krita}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if .Values.monitoring.rules.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "krita.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ toJson $labels }}
spec:
  {{- $rules := .Files.Get "files/krita.rules.yml" }}
  {{- if .Values.monitoring.podMonitor.enabled }}
  {{- /* The pods of another cluster, such as a standby, must not make up for this one's in a count. */}}
  {{- $own := printf `{job="krita", namespace="%s", instance=~"%s-[0-9]+"})` .Release.Namespace (include "krita.name" .) }}
  {{- $rules = replace `{job="krita"})` $own $rules }}
  {{- end }}
  {{- $rules | fromYaml | toYaml | nindent 2 }}
{{- end }}
