{{/* The labels of one kind of pod. */}}
{{- define "hfcache.labels" -}}
app.kubernetes.io/name: hfcache
app.kubernetes.io/component: {{ . }}
{{- end }}

{{/* What all pods have in common. They see the processes of the machine, to find each other and the clients of the endpoint. */}}
{{- define "hfcache.pod" -}}
hostNetwork: true
hostPID: true
dnsPolicy: Default
priorityClassName: {{ .Values.priorityClassName | quote }}
tolerations: {{ toJson .Values.tolerations }}
imagePullSecrets:
{{- range .Values.image.pullSecrets }}
  - name: {{ quote . }}
{{- else }} []
{{- end }}
{{- end }}

{{- define "hfcache.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: { privileged: true }
{{- end }}

{{- define "hfcache.machine" -}}
- { name: NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
- { name: IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
{{- end }}

{{/* The data directory, and the directory that has the mount point. Not the mount point itself: a dead mount would block the pod. */}}
{{- define "hfcache.volumes" -}}
- { name: data, hostPath: { path: {{ printf "%s/data" .Values.directory | quote }}, type: DirectoryOrCreate } }
- { name: mnt, hostPath: { path: {{ printf "%s/mnt" .Values.directory | quote }}, type: DirectoryOrCreate } }
{{- end }}

{{/* The machines that have a node. */}}
{{- define "hfcache.everywhere" -}}
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        {{- if not .Values.hostService.enabled }}
        - matchExpressions:
            - { key: hfcache/storage, operator: In, values: ["true"] }
        {{- end }}
        - matchExpressions:
            - { key: kubernetes.io/os, operator: In, values: [linux] }
            {{- range $key, $value := ternary .Values.hostService.nodeSelector .Values.light.nodeSelector .Values.hostService.enabled }}
            - { key: {{ quote $key }}, operator: In, values: [{{ quote $value }}] }
            {{- end }}
{{- end }}

{{/* Directories of the machine are below /host in the pod, because many are called /mnt/… or /data/…. */}}
{{- define "hfcache.inPod" -}}
{{- $dirs := list }}
{{- range . }}
  {{- $dirs = append $dirs (print "/host" .) }}
{{- end }}
{{- toJson $dirs }}
{{- end }}

{{/* Lines for `hfcache config set`. Takes a list of the values, and whether they are for a storage node. */}}
{{- define "hfcache.settings" -}}
{{- $values := first . }}
{{- $all := dict "copies.dirs" (include "hfcache.inPod" $values.copies.dirs | fromJsonArray) "copies.size" (toString $values.copies.size) "copies.keep_free" $values.copies.keepFree }}
{{- if last . }}
  {{- $_ := set $all "disks" (include "hfcache.inPod" $values.storage.disks | fromJsonArray) }}
  {{- $_ := set $all "hub.upstream" $values.gateway.url }}
  {{- $_ := set $all "hub.proxy" $values.gateway.proxy }}
  {{- $_ := set $all "hub.ca" (ternary "/etc/hfcache-ca/ca.crt" "" (ne $values.gateway.caConfigMap "")) }}
  {{- if $values.gateway.tokenSecret }}
hub.upstream_token=$(UPSTREAM_TOKEN)
  {{- end }}
{{- end }}
{{- range $key, $value := $all }}
  {{- if $value }}
{{ $key }}={{ toRawJson $value }}
  {{- end }}
{{- end }}
{{- range $key, $value := $values.settings }}
{{ $key }}={{ toRawJson $value }}
{{- end }}
{{- end }}
