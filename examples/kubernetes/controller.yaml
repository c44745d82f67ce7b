# Runs the `controller` example with two replicas. Build an image of the binary, set `image` below, and run
#
#     kubectl apply -f controller.yaml
#
# The test `the_controller_runs_as_its_manifests_say` applies this file.

apiVersion: v1
kind: ServiceAccount
metadata:
  name: controller
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: controller
rules:
  # Permissions for leader election.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [list, watch, create, update, delete]
  # Permissions for the controller's own work.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [list, watch, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: controller
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: controller
subjects:
  - kind: ServiceAccount
    name: controller
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: controller
spec:
  replicas: 2
  selector:
    matchLabels:
      app: controller
  template:
    metadata:
      labels:
        app: controller
    spec:
      serviceAccountName: controller
      containers:
        - name: controller
          image: example.invalid/controller
          # The API server and the namespace are detected automatically.
          args: ["kubernetes://"]
          ports:
            - name: http
              containerPort: 8080
          # Standbys must be ready too. Otherwise a rolling update would deadlock, because the old
          # leader is not stopped until a new Pod is ready.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
