{{- if not .Values.hostService.enabled }}
{{- range $kind := list "storage" "light" }}
{{- $stores := eq $kind "storage" }}
{{- $dirs := list }}
{{- range ternary $.Values.storage.disks list $stores }}
  {{- $dirs = append $dirs (clean .) }}
{{- end }}
{{- range $.Values.copies.dirs }}
  {{- $dirs = append $dirs (regexReplaceAll ":[^:/]*$" . "" | clean) }}
{{- end }}
{{- $dirs = uniq $dirs }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: hfcache-{{ $kind }}
  labels: {{- include "hfcache.labels" $kind | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "hfcache.labels" $kind | nindent 6 }}
  # The new pod takes the node over from the old one, so programs do not wait while its image is pulled.
  updateStrategy:
    rollingUpdate: { maxSurge: {{ ternary 1 $.Values.light.maxSurge $stores }}, maxUnavailable: 0 }
  minReadySeconds: 5
  template:
    metadata:
      labels: {{- include "hfcache.labels" $kind | nindent 8 }}
    spec:
      {{- include "hfcache.pod" $ | nindent 6 }}
      priorityClassName: {{ include (ternary "hfcache.storagePriority" "hfcache.priority" $stores) $ | quote }}
      serviceAccountName: hfcache-{{ $kind }}
      # A node stops within 45 seconds.
      terminationGracePeriodSeconds: 60
      {{- if $stores }}
      nodeSelector: { hfcache/storage: "true" }
      {{- else }}
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") $.Values.light.nodeSelector | toJson }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - { key: hfcache/storage, operator: NotIn, values: ["true"] }
      {{- end }}
      containers:
        - name: node
          {{- include "hfcache.container" $ | nindent 10 }}
          args:
            - kubernetes
            - node
            - --data=/data
            - --mount=/mnt/hf
            - --name=$(NAME)
            - --ip=$(IP)
            {{- with $.Values.ports.node }}
            - --port={{ . }}
            {{- end }}
            - --rules=/etc/hfcache/rules.yaml
            {{- if not $stores }}
            - --light
            {{- else }}
            {{- if $.Values.storage.forceRollout }}
            - --force
            {{- end }}
            {{- with $.Values.storage.domainLabel }}
            - --domain-label={{ . }}
            {{- end }}
            {{- with $.Values.gateway.nodes }}
            - --gateways={{ join "," . }}
            {{- end }}
            {{- end }}
          env:
            {{- include "hfcache.machine" $ | nindent 12 }}
            {{- if and $stores $.Values.gateway.tokenSecret }}
            - { name: UPSTREAM_TOKEN, valueFrom: { secretKeyRef: { name: {{ quote $.Values.gateway.tokenSecret }}, key: HF_TOKEN } } }
            {{- end }}
            - { name: HFCACHE_SETTINGS, value: {{ include "hfcache.settings" (list $.Values $stores) | trim | quote }} }
          {{- include "hfcache.startupProbe" $ | nindent 10 }}
          # There is no probe for liveness, because restarting does not help without a majority.
          readinessProbe:
            exec: { command: [hfcache, status, --nhc, --strict] }
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{ toJson (get $.Values $kind).resources }}
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: mnt, mountPath: /mnt, mountPropagation: Bidirectional }
            - { name: rules, mountPath: /etc/hfcache }
            {{- range $index, $dir := $dirs }}
            - { name: disk-{{ $index }}, mountPath: {{ print "/host" $dir | quote }} }
            {{- end }}
            {{- if and $stores $.Values.gateway.caConfigMap }}
            - { name: ca, mountPath: /etc/hfcache-ca }
            {{- end }}
      volumes:
        {{- include "hfcache.volumes" $ | nindent 8 }}
        - { name: rules, configMap: { name: hfcache-rules } }
        {{- range $index, $dir := $dirs }}
        - { name: disk-{{ $index }}, hostPath: { path: {{ quote $dir }}, type: Directory } }
        {{- end }}
        {{- if and $stores $.Values.gateway.caConfigMap }}
        - { name: ca, configMap: { name: {{ quote $.Values.gateway.caConfigMap }} } }
        {{- end }}
{{- end }}
{{- end }}
