{{- $name := include "krita.name" . }}
{{- $clusterName := include "krita.clusterName" . }}
{{- range list "cluster_name" "node_id" "peers" "join" "auto_join" "wait_for_order" "port" "advertised_address" "zone" "data_directory" "tls_cert_path" "token" "token_sha256" "insecure" }}
{{- if hasKey (default dict $.Values.config) . }}
{{- fail (printf "config.%s must not be set: the chart manages this key" .) }}
{{- end }}
{{- end }}
{{- if (.Values.config).trace_headers }}
{{- fail "config.trace_headers must not be set, because a pod's command is not secret: use tracing.headersSecret" }}
{{- end }}
{{- if and (.Values.config).trace_endpoint (.Values.tracing).endpoint }}
{{- fail "config.trace_endpoint and tracing.endpoint must not both be set" }}
{{- end }}
{{- if (.Values.config).jwt_issuers }}
{{- fail "config.jwt_issuers must not be set: use jwt.issuers" }}
{{- end }}
{{- if and (.Values.encryption).keySecret (or (.Values.config).encryption_key_file (.Values.config).encryption_key_command) }}
{{- fail "encryption.keySecret and a key in config must not both be set" }}
{{- end }}
{{- /* The list becomes one flag, in which such a prefix would silently audit other keys, or none. */}}
{{- if kindIs "slice" (.Values.config).audit_reads }}
{{- range .Values.config.audit_reads }}
{{- if regexMatch "^$|,|^ | $" (toString .) }}
{{- fail "a prefix in config.audit_reads must not be empty, or have a comma or an outer space: \"*\" means all keys" }}
{{- end }}
{{- end }}
{{- end }}
{{- with dig "data" "client.yaml" "" (lookup "v1" "ConfigMap" .Release.Namespace $name) }}
{{- if ne (fromYaml .).cluster_name $clusterName }}
{{- fail (printf "clusterName must stay %s: the nodes' volumes belong to that cluster" (fromYaml .).cluster_name) }}
{{- end }}
{{- end }}
{{- /* The pods form a cluster only on the command of forming.yaml, and only if all of their peers are empty. */}}
{{- $pods := list }}
{{- range until (int .Values.replicaCount) }}
{{- $pods = append $pods (dict "address" (printf "%s-%d.%s:8080" $name . (include "krita.podDomain" $))) }}
{{- end }}
{{- $node := dict "cluster_name" $clusterName "auto_join" true "data_directory" "/var/lib/krita/data" "peers" $pods }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "krita.labels" (list . "node") | nindent 4 }}
data:
  krita.yaml: |
    {{- toYaml $node | nindent 4 }}
  client.yaml: |
    {{- dict "cluster_name" $clusterName "peers" $pods | toYaml | nindent 4 }}
