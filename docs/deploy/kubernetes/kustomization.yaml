# Deploy with: kubectl apply -k kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [resources.yaml]

images:
  - name: registry.example/zconsensus
    newName: registry.example/zconsensus # your image
    newTag: "1" # give each release a tag of its own, so that a revert gets the former code

# The name of the ConfigMap ends in a hash of the file. So a change rolls the pods, and a revert restores the file.
configMapGenerator:
  - name: zconsensus
    files: [node.toml]
