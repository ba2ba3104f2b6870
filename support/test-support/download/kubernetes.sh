# Puts conda-forge's builds of the Kubernetes control plane, etcd and kubectl into ./bin, without root.

for client in micromamba mamba conda; do
  command -v $client >/dev/null || continue
  CONDA_PKGS_DIRS=$PWD/packages $client create --quiet --yes --prefix "$PWD/conda" \
    --override-channels --channel conda-forge kubernetes-server kubernetes-client etcd
  rm -r packages
  ln -s conda/bin bin
  chmod -R a+rX .
  exit
done
echo "Install micromamba, mamba or conda, or put kube-apiserver, kube-controller-manager, etcd and kubectl into PATH." >&2
exit 1
