{{/* The pod template of the nodes. It must not depend on replicaCount, so that scaling restarts no pod. */}}
{{- define "krita.nodeTemplate" -}}
{{- $selector := include "krita.selector" (list . "node") | fromYaml -}}
{{- $tracing := default dict .Values.tracing -}}
{{- $keySecret := (.Values.encryption).keySecret -}}
{{- $accounts := default dict (.Values.jwt).serviceAccounts -}}
{{- $issuers := default list (.Values.jwt).issuers -}}
{{- if $accounts.issuer -}}
{{- $keys := dict "jwks_url" "https://kubernetes.default.svc/openid/v1/jwks" "ca_file" "/etc/krita/kubernetes/ca.crt" "token_file" "/etc/krita/kubernetes/token" -}}
{{- $issuers = append $issuers (merge $keys (dict "issuer" $accounts.issuer "audience" (include "krita.audience" .))) -}}
{{- end -}}
metadata:
  labels: {{ merge (dict) $selector (default dict .Values.podLabels) | toJson }}
  annotations: {{ toJson .Values.podAnnotations }}
spec:
  {{- include "krita.pod" . | nindent 2 }}
  securityContext: {{ include "krita.podSecurityContext" . }}
  {{- range $key := list "serviceAccountName" "initContainers" }}
  {{- with get $.Values $key }}
  {{ $key }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  # On SIGTERM, a node transfers its leaderships and exits within 10 s.
  terminationGracePeriodSeconds: 30
  affinity:
    {{- with .Values.nodeAffinity }}
    nodeAffinity: {{ toJson . }}
    {{- end }}
    podAntiAffinity:
      {{- $otherHosts := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) }}
      {{- if eq .Values.spread.hosts "required" }}
      requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $otherHosts }}]
      {{- else }}
      preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $otherHosts }}}]
      {{- end }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
      labelSelector:
        matchLabels: {{ toJson $selector }}
  containers:
    - name: krita
      {{- include "krita.image" . | nindent 6 }}
      # The settings are flags, not part of the shared file, so that a wrong one reaches only the first pod of an update.
      command:
        - kritad
        - --config=/etc/krita/krita.yaml
        {{- with $tracing.endpoint }}
        - {{ printf "--set=trace_endpoint=%s" . | replace "$" "$$" | toJson }}
        {{- end }}
        {{- with $issuers }}
        - {{ printf "--set=jwt_issuers=%s" (toJson .) | replace "$" "$$" | toJson }}
        {{- end }}
        {{- if $keySecret }}
        - --set=encryption_key_file=/etc/krita/master.key
        {{- end }}
        {{- range $key, $value := .Values.config }}
        {{- if not (kindIs "invalid" $value) }}
        {{- $text := kindIs "slice" $value | ternary (join "," $value) (kindIs "string" $value | ternary $value (toJson $value)) }}
        {{- /* The kubelet expands $(NAME) and $$ in a command. */}}
        - {{ printf "--set=%s=%s" $key $text | replace "$" "$$" | toJson }}
        {{- end }}
        {{- end }}
      env:
        - name: KRITA_NODE_ID
          valueFrom:
            fieldRef: {fieldPath: metadata.name}
        - name: KRITA_ADVERTISED_ADDRESS
          value: $(KRITA_NODE_ID).{{ include "krita.podDomain" . }}:8080
        # Kubernetes 1.35 and newer copy this label from the host. If it is missing, the node has no zone.
        - name: KRITA_ZONE
          valueFrom:
            fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
        # For kritactl and kritaclient under `kubectl exec`.
        - name: KRITA_PROFILE
          value: /etc/krita
        {{- $resources := .Values.resources | default dict }}
        {{- if and (($resources.requests).cpu) (not (($resources.limits).cpu)) (not (.Values.config).cores) }}
        # Without a CPU limit, the node would run a core on every CPU of the host.
        - name: KRITA_CORES
          valueFrom:
            resourceFieldRef: {resource: requests.cpu}
        {{- end }}
        {{- with $tracing.headersSecret }}
        - name: KRITA_TRACE_HEADERS
          valueFrom:
            secretKeyRef: {name: {{ quote . }}, key: headers}
        {{- end }}
        {{- if $tracing.caSecret }}
        - name: SSL_CERT_FILE
          value: /etc/krita/collector-ca.crt
        {{- end }}
        {{- range .Values.env }}
        - {{ toJson . }}
        {{- end }}
      ports:
        - {name: https, containerPort: 8080}
      # A node answers /livez while it replays its logs, so it needs no startup probe.
      livenessProbe:
        httpGet: {path: /livez, port: https, scheme: HTTPS}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      # Rolling updates and the disruption budget must wait until a restarted node has caught up.
      readinessProbe:
        httpGet: {path: "/readyz?caught_up=true", port: https, scheme: HTTPS}
        # Before Kubernetes 1.34, a StatefulSet with the policy Parallel ignores its own minReadySeconds.
        initialDelaySeconds: {{ int .Values.minReadySeconds }}
        periodSeconds: 2
        timeoutSeconds: 3
        failureThreshold: 3
      resources: {{ toJson $resources }}
      securityContext:
        {{- include "krita.containerSecurity" . | nindent 8 }}
        {{- if or .Values.seccomp.localhostProfile (include "krita.installsSeccomp" .) }}
        seccompProfile:
          type: Localhost
          localhostProfile: {{ .Values.seccomp.localhostProfile | default (printf "krita/%s" (include "krita.seccompFile" .)) | quote }}
        {{- end }}
      volumeMounts:
        - {name: config, mountPath: /etc/krita, readOnly: true}
        - {name: data, mountPath: /var/lib/krita}
        {{- range .Values.volumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - name: config
      projected:
        defaultMode: 0440
        sources:
          - configMap:
              name: {{ include "krita.name" . }}
              items: [{key: krita.yaml, path: krita.yaml}]
          - secret:
              name: {{ include "krita.tokenSecret" . | quote }}
              items: [{key: token, path: admin.token}]
          - secret:
              name: {{ include "krita.tlsSecret" . | quote }}
              items:
                - {key: ca.crt, path: certs/ca.crt}
                - {key: tls.crt, path: certs/node.crt}
                - {key: tls.key, path: certs/node.key}
          {{- with $tracing.caSecret }}
          - secret:
              name: {{ quote . }}
              items: [{key: ca.crt, path: collector-ca.crt}]
          {{- end }}
          {{- with $keySecret }}
          - secret:
              name: {{ quote . }}
              items: [{key: key, path: master.key}]
          {{- end }}
          {{- if $accounts.issuer }}
          # Every service account may read the API server's public keys, so the nodes need no role.
          - serviceAccountToken: {path: kubernetes/token}
          - configMap:
              name: kube-root-ca.crt
              items: [{key: ca.crt, path: kubernetes/ca.crt}]
          {{- end }}
    {{- range .Values.volumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
