#!/usr/bin/env bash
source "$SOURCE/../go.bash"
build k8s.io/apiserver@v0.37.4
echo "Kubernetes 1.37.4, storage"
