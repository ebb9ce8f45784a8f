apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: hfcache
spec:
  attachRequired: false
  podInfoOnMount: true
  # The kubelet must never change owners in the shared tree.
  fsGroupPolicy: None
  volumeLifecycleModes: [Ephemeral, Persistent]
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: hfcache-rules
data:
  rules.yaml: |
    {{- toYaml .Values.rules | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: hfcache
spec:
  selector: {{- include "hfcache.labels" "csi" | nindent 4 }}
  # Only the plugin of a pod's own machine can tell who it is.
  internalTrafficPolicy: Local
  ports:
    - { name: http, port: 80, targetPort: {{ .Values.ports.endpoint }} }
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: hfcache-csi
  labels: {{- include "hfcache.labels" "csi" | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "hfcache.labels" "csi" | nindent 6 }}
  # The new pod listens before the old one ends. So it declares no ports, which would keep it from being scheduled.
  updateStrategy:
    rollingUpdate: { maxSurge: {{ .Values.light.maxSurge }}, maxUnavailable: 0 }
  minReadySeconds: 2
  template:
    metadata:
      labels: {{- include "hfcache.labels" "csi" | nindent 8 }}
    spec:
      {{- include "hfcache.pod" . | nindent 6 }}
      priorityClassName: {{ include "hfcache.priority" . | quote }}
      {{- include "hfcache.everywhere" . | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: csi
          {{- include "hfcache.container" . | nindent 10 }}
          args:
            - csi
            - --name=$(NAME)
            - --rules=/etc/hfcache/rules.yaml
            - --kubelet={{ .Values.kubelet }}
            - --ip=$(IP)
            - --port={{ .Values.ports.endpoint }}
            {{- if .Values.metrics.enabled }}
            - --metrics-port={{ .Values.ports.metrics }}
            {{- end }}
            {{- if .Values.hostService.enabled }}
            - --root=/host
            - --data={{ .Values.hostService.data }}
            {{- else }}
            - --data=/data
            {{- end }}
          env:
            {{- include "hfcache.machine" . | nindent 12 }}
          resources:
            requests: { cpu: 10m, memory: 32Mi }
          volumeMounts:
            - { name: kubelet, mountPath: {{ quote .Values.kubelet }}, mountPropagation: Bidirectional }
            - { name: rules, mountPath: /etc/hfcache }
            - { name: logs, mountPath: /var/log/pods, readOnly: true }
            {{- if .Values.hostService.enabled }}
            - { name: host, mountPath: /host, mountPropagation: HostToContainer }
            {{- else }}
            - { name: data, mountPath: /data }
            - { name: mnt, mountPath: /mnt, mountPropagation: HostToContainer }
            {{- end }}
      volumes:
        - { name: kubelet, hostPath: { path: {{ quote .Values.kubelet }}, type: Directory } }
        - { name: rules, configMap: { name: hfcache-rules } }
        - { name: logs, hostPath: { path: {{ .Values.podLogs | default "/var/log/pods" | quote }}, type: DirectoryOrCreate } }
        {{- if .Values.hostService.enabled }}
        - { name: host, hostPath: { path: /, type: Directory } }
        {{- else }}
        {{- include "hfcache.volumes" . | nindent 8 }}
        {{- end }}
