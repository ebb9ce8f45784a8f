apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: hfcache
provisioner: hfcache
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: hfcache-claims
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: hfcache-claims
rules:
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list] }
  - { apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, create, delete] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: hfcache-claims
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: hfcache-claims }
subjects:
  - { kind: ServiceAccount, name: hfcache-claims, namespace: {{ quote .Release.Namespace }} }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: hfcache-claims
  labels: {{- include "hfcache.labels" "claims" | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "hfcache.labels" "claims" | nindent 6 }}
  template:
    metadata:
      labels: {{- include "hfcache.labels" "claims" | nindent 8 }}
    spec:
      {{- include "hfcache.evictablePod" . | nindent 6 }}
      {{- include "hfcache.everywhere" . | nindent 6 }}
      serviceAccountName: hfcache-claims
      containers:
        - name: claims
          {{- include "hfcache.image" . | nindent 10 }}
          args: [kubernetes, claims, --rules=/etc/hfcache/rules.yaml]
          securityContext: { runAsUser: 65534, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          resources:
            requests: { cpu: 1m, memory: 32Mi }
          volumeMounts:
            - { name: rules, mountPath: /etc/hfcache }
      volumes:
        - { name: rules, configMap: { name: hfcache-rules } }
