{{- if not .Values.hostService.enabled }}
{{- range $kind := list "storage" "light" }}
{{- $name := printf "hfcache-%s" $kind }}
{{- $existing := lookup "v1" "Secret" $.Release.Namespace $name }}
---
# The storage nodes put the ID of the cluster and a join token here.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/resource-policy: keep
    # Nobody creates a second cluster because the Secret was deleted.
    hfcache/may-create-cluster: {{ dig "metadata" "annotations" "hfcache/may-create-cluster" $.Release.IsInstall $existing | quote }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
rules:
  {{- if eq $kind "storage" }}
  - { apiGroups: [""], resources: [secrets], resourceNames: [hfcache-storage, hfcache-light], verbs: [get, patch] }
  - { apiGroups: [apps], resources: [deployments/scale], resourceNames: [hfcache-sentinel], verbs: [get, patch] }
  - { apiGroups: [""], resources: [pods], verbs: [deletecollection] }
  {{- else }}
  - { apiGroups: [""], resources: [secrets], resourceNames: [hfcache-light], verbs: [get] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote $.Release.Namespace }} }
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: hfcache-storage
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get, list] }
  - { apiGroups: [hfcache.internal], resources: [warmups], verbs: [list] }
  - { apiGroups: [hfcache.internal], resources: [warmups/status], verbs: [patch] }
  - { apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], resourceNames: [warmups.hfcache.internal], verbs: [patch] }
  - { apiGroups: [storage.k8s.io], resources: [csidrivers], resourceNames: [hfcache], verbs: [get, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: hfcache-storage
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: hfcache-storage }
subjects:
  - { kind: ServiceAccount, name: hfcache-storage, namespace: {{ quote .Release.Namespace }} }
{{- end }}
