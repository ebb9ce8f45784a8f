{{/* Takes a list of the root and one entry of bundles.imports. */}}
{{- define "hfcache.importPod" -}}
{{- $root := first . }}
{{- $import := last . -}}
metadata:
  labels: {{- include "hfcache.labels" "import" | nindent 4 }}
spec:
  {{- include "hfcache.evictablePod" $root | nindent 2 }}
  {{- include "hfcache.everywhere" $root | nindent 2 }}
  automountServiceAccountToken: false
  restartPolicy: Never
  containers:
    - name: import
      {{- include "hfcache.container" $root | nindent 6 }}
      args:
        - bundle
        - import
        - {{ print "/bundle/" ($import.path | default "") | quote }}
        - --data=/data
        {{- if $import.unsigned }}
        - --unsigned
        {{- else }}
        {{- range $root.Values.bundles.keys }}
        - {{ print "--key=" . | quote }}
        {{- else }}
        {{- fail "bundles.imports needs bundles.keys, or unsigned: true" }}
        {{- end }}
        {{- end }}
        {{- if $import.updateRefs }}
        - --update-refs
        {{- end }}
        {{- if $import.public }}
        - --public
        {{- end }}
      volumeMounts:
        - { name: data, mountPath: /data }
        - { name: mnt, mountPath: /mnt, mountPropagation: HostToContainer }
        - { name: bundle, mountPath: /bundle, readOnly: true }
  volumes:
    {{- include "hfcache.volumes" $root | nindent 4 }}
    - { name: bundle, persistentVolumeClaim: { claimName: {{ quote $import.claim }}, readOnly: true } }
{{- end }}

{{- range (.Values.bundles).imports }}
{{- if $.Values.hostService.enabled }}
{{- fail "with hostService, run `hfcache bundle import` on a machine instead of setting bundles.imports" }}
{{- end }}
{{- $pod := include "hfcache.importPod" (list $ .) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so each change makes a new one.
  name: hfcache-import-{{ sha256sum $pod | trunc 10 }}
  labels: {{- include "hfcache.labels" "import" | nindent 4 }}
spec:
  template: {{- $pod | nindent 4 }}
{{- end }}
