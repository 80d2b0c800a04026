# Stands in for the official Node image where no registry can be reached: node, npm and the user `node`.
ARG DEBIAN_IMAGE
FROM ${DEBIAN_IMAGE}
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends libatomic1 libstdc++6 ca-certificates \
 && rm -rf /var/lib/apt/lists/*
RUN useradd --uid 1000 --create-home --shell /bin/bash node
COPY local /usr/local
# The certificates that this machine's own Node trusts beside the usual ones: an empty file where there are none.
ENV NODE_EXTRA_CA_CERTS=/usr/local/share/extra-certificates.pem
CMD ["node"]
