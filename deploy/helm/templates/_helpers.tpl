{{/* With --reuse-values, values that an earlier chart did not have are missing, so templates must do without them. */}}

{{/* The labels of one kind of pod. */}}
{{- define "hfcache.labels" -}}
app.kubernetes.io/name: hfcache
app.kubernetes.io/component: {{ . }}
{{- end }}

{{/* What the pods of the DaemonSets have in common. They see the processes of the machine, to find each other and the clients of the endpoint. */}}
{{- define "hfcache.pod" -}}
hostNetwork: true
hostPID: true
dnsPolicy: Default
tolerations: {{ toJson .Values.tolerations }}
{{ include "hfcache.anyPod" . }}
{{- end }}

{{/* The other pods cannot tolerate everything, or they would come back to a machine that is being drained. */}}
{{- define "hfcache.evictablePod" -}}
{{- $keys := concat (list "node-role.kubernetes.io/control-plane" "nvidia.com/gpu") (.Values.storage.taints | default list) }}
{{- range (lookup "v1" "Node" "" "").items }}
  {{- if eq (dig "metadata" "labels" "hfcache/storage" "" .) "true" }}
    {{- range .spec.taints }}
      {{- if not (regexMatch "^node[.].*kubernetes.io/|ClusterAutoscaler$|^karpenter.sh/" .key) }}
        {{- $keys = append $keys .key }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end -}}
tolerations:
{{- range $keys | uniq | sortAlpha }}
  - { key: {{ quote . }}, operator: Exists }
{{- end }}
priorityClassName: {{ include "hfcache.priority" . | quote }}
{{ include "hfcache.anyPod" . }}
{{- end }}

{{- define "hfcache.priority" -}}
{{ .Values.priorityClassName | default "hfcache" }}
{{- end }}

{{/* For storage nodes and the keepers that they need. If the cache fills the kubelet's own disk, only critical pods go on running. */}}
{{- define "hfcache.storagePriority" -}}
{{ .Values.priorityClassName | default (ternary "system-node-critical" "hfcache" (empty .Values.storage.disks)) }}
{{- end }}

{{- define "hfcache.anyPod" -}}
enableServiceLinks: false
imagePullSecrets:
{{- range .Values.image.pullSecrets }}
  - name: {{ quote . }}
{{- else }} []
{{- end }}
{{- end }}

{{- define "hfcache.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- define "hfcache.container" -}}
{{ include "hfcache.image" . }}
securityContext: { privileged: true }
{{- end }}

{{/* Says in the pod's events what it waits for. That may take days, and a restart would not help. */}}
{{- define "hfcache.startupProbe" -}}
startupProbe:
  exec: { command: [hfcache, kubernetes, probe] }
  periodSeconds: 3
  timeoutSeconds: 10
  failureThreshold: 100000000
{{- end }}

{{- define "hfcache.machine" -}}
- { name: NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
- { name: IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
{{- if not .Values.hostService.enabled }}
- { name: HFCACHE_CHART, value: "true" }
{{- end }}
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
{{- $keepFree := $values.copies.keepFree | default (ternary "20%" "" (empty $values.copies.dirs)) }}
{{- $all := dict "copies.dirs" (include "hfcache.inPod" $values.copies.dirs | fromJsonArray) "copies.size" (toJson $values.copies.size | trimAll "\"") "copies.keep_free" $keepFree }}
{{- $_ := set $all "hub.bundle_keys" ($values.bundles).keys }}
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
