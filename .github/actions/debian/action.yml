name: Run on Debian 12
description: Runs a command as root in a privileged container of Debian 12, where `cargo xtask` installs what it needs.
inputs:
  run:
    description: The command.
    required: true
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
        init-shell: none
    - shell: bash
      env:
        COMMAND: ${{ inputs.run }}
      # The image is Debian 12 with Node.js, git and a C compiler; rustup is the runner's. The labs need the machine's
      # cgroups and modules, and their own containers need a /tmp and a /run that are not on an overlay.
      run: |
        sudo rm -rf /usr/local/lib/android /usr/share/dotnet # the build needs their disk space
        docker run --rm --init --privileged --cgroupns=host \
          --volume /sys/fs/cgroup:/sys/fs/cgroup --volume /lib/modules:/lib/modules:ro --volume /tmp --volume /run \
          --volume "$HOME/.cargo/bin:/opt/rustup:ro" --volume "$RUNNER_TEMP/bin/micromamba:/usr/local/bin/micromamba:ro" \
          --volume "$PWD:/src" --workdir /src --env CI --env COMMAND --env MESHCTL_MAINTAINER \
          node:26-bookworm bash -ec '
            export PATH="/root/.cargo/bin:/opt/rustup:$PATH"
            git config --global safe.directory /src
            rustup toolchain install --no-self-update
            rustup default "$(rustup show active-toolchain | cut -d " " -f 1)"
            eval "$COMMAND"'
