# The example `controller` with two replicas. Put the program into an image, name that below, and run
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
  # The election.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [list, watch, create, update, delete]
  # The controller's own work.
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
          # The address of the API server and the namespace are found without settings.
          args: ["kubernetes://"]
          ports:
            - name: http
              containerPort: 8080
          # A standby is ready too. If only the leader were, a rolling update would never end: a new Pod cannot lead
          # before the old one has gone, and the old one does not go before a new one is ready.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
