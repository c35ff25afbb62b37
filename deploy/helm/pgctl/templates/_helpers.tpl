{{/* The labels of a component. Takes a list of the root context and the component's name. */}}
{{- define "pgctl.labels" -}}
app.kubernetes.io/name: pgctl
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The domain of the release's Services. */}}
{{- define "pgctl.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The fields that both kinds of pods share. Takes the same list as pgctl.labels. */}}
{{- define "pgctl.pod" -}}
{{- $values := (first .).Values -}}
automountServiceAccountToken: false
# The agent rejects unknown variables that start with PGCTL_, which a Service named pgctl would add.
enableServiceLinks: false
imagePullSecrets: {{ toJson $values.imagePullSecrets }}
nodeSelector: {{ toJson $values.nodeSelector }}
tolerations: {{ toJson $values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
affinity:
  podAntiAffinity:
    {{- if and (eq $values.antiAffinity "required") (eq (last .) "postgres") }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: {{ $values.topologyKey }}
        labelSelector:
          matchLabels: {{- include "pgctl.labels" . | nindent 12 }}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: {{ $values.topologyKey }}
          labelSelector:
            matchLabels: {{- include "pgctl.labels" . | nindent 14 }}
    {{- end }}
{{- end }}

{{/* The fields that both kinds of containers share. */}}
{{- define "pgctl.container" -}}
image: {{ required "set image to the image that \"make image\" has built" .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* HAProxy's configuration. deploy/haproxy/haproxy.cfg explains the timeouts. */}}
{{- define "pgctl.haproxy" -}}
global
    maxconn {{ int .Values.proxy.maxConnections }}

# While DNS is unavailable, the known addresses stay in use.
resolvers services
    parse-resolv-conf
    timeout resolve 5s
    hold timeout 24h
    hold refused 24h
    hold other 24h

defaults
    mode tcp
    timeout connect 250ms
    retries 2
    option redispatch 1
    timeout check 500ms
    timeout client 24h
    timeout server 24h
    option clitcpka
    option srvtcpka
    srvtcpka-idle 5s
    srvtcpka-intvl 1s
    srvtcpka-cnt 30

frontend read_write
    bind :5000
    tcp-request inspect-delay 250ms
    tcp-request content accept if { var(proc.primary) -m found } || WAIT_END
    default_backend primary

backend primary
    use-server %[var(proc.primary)] if { nbsrv(agents) gt 0 }
    option httpchk
    http-check connect addr abns@pgctl
    http-check send meth GET uri-lf /%[srv_name]
    http-check disable-on-404
    http-check expect status 200
    retries 40
    server pgctl:hold 127.0.0.1:1 backup
    default-server resolvers services init-addr none inter 50ms fall 2 rise 1 on-marked-down shutdown-sessions
    {{- range until (int .Values.replicas) }}
    server {{ $.Release.Name }}-{{ . }} {{ $.Release.Name }}-{{ . }}.{{ include "pgctl.domain" $ }}:5432 check port 8008
    {{- end }}

backend agents
    option httpchk
    http-check connect
    http-check send meth GET uri /primary
    http-check expect status 200 error-status L7OKC
    http-check set-var(proc.primary) srv_name
    http-check connect addr abns@pgctl
    http-check send meth PUT uri-lf /%[srv_name]
    http-check expect status 200
    # `fall 20` allows 9.5 s, which exceeds the lease of every timing profile.
    default-server resolvers services init-addr none inter 200ms fastinter 500ms fall 20 rise 1
    {{- range until (int .Values.replicas) }}
    server {{ $.Release.Name }}-{{ . }} {{ $.Release.Name }}-{{ . }}.{{ include "pgctl.domain" $ }}:5432 check port 8008
    {{- end }}

frontend roles
    mode http
    bind abns@pgctl
    stick-table type string len 80 size 1k expire 1s
    http-request track-sc0 path if { method PUT }
    http-request return status 200 if { method PUT }
    acl is_known var(proc.primary) -m found
    acl is_last_primary path,bytes(1),strcmp(proc.primary) eq 0
    http-request return status 200 if is_last_primary { nbsrv(agents) gt 0 }
    http-request return status 404 if is_last_primary || !is_known || { path,in_table }
    http-request return status 503

listen standbys
    bind :5001
    balance leastconn
    option httpchk GET /replica?replication_state=streaming
    http-check expect status 200
    default-server resolvers services init-addr none inter 1s fall 3 rise 1
    {{- range until (int .Values.replicas) }}
    server {{ $.Release.Name }}-{{ . }} {{ $.Release.Name }}-{{ . }}.{{ include "pgctl.domain" $ }}:5432 check port 8008 tcp-ut 10s
    {{- end }}

frontend probe
    bind :8404
    mode http
    monitor-uri /
{{- end }}
