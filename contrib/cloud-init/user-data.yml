#cloud-config
# Installs Muster's package on Debian at the first boot and joins a cluster.
# Fill in the URL and SHA-256 of the package, and a token from "muster token create --machines N --ttl 1day".
write_files:
  - path: /etc/muster/token
    permissions: "0600"
    content: muster1_...
runcmd:
  - - sh
    - -ec
    - |
      curl --fail --silent --show-error --output /root/muster.deb https://example.org/muster.deb
      echo "0000000000000000000000000000000000000000000000000000000000000000  /root/muster.deb" | sha256sum --check
      apt-get install --yes /root/muster.deb
      muster join - </etc/muster/token
      rm /etc/muster/token /root/muster.deb
