# Three pods, one of which runs the worker. They elect a leader through a Lease, so they need no other service.
# Build the image from:
#
#   FROM python:3-slim
#   COPY elect /usr/bin/
#   COPY worker.py /usr/local/bin/
#
# Waiting pods are also ready, so rollouts proceed. `kubectl get lease billing` shows which pod leads.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: billing
spec:
  replicas: 3
  selector:
    matchLabels: {app: billing}
  template:
    metadata:
      labels: {app: billing}
    spec:
      serviceAccountName: billing
      containers:
        - name: worker
          image: billing:1
          # As PID 1, elect forwards SIGTERM and reaps orphans. Its id is the host name, which is the pod's name.
          command: [elect, run, billing, --, python3, /usr/local/bin/worker.py]
          env:
            - {name: ELECT_URL, value: "kubernetes://"}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: billing
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: billing
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [list, watch, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: billing
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: billing}
subjects:
  - {kind: ServiceAccount, name: billing}
