%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
%global __os_install_post %{nil}

Name: meshctl-drop-in
Version: @VERSION@
Release: 1
Summary: meshctl under the names nomad and consul
License: Apache-2.0
Packager: @MAINTAINER@
BuildArch: noarch
Requires: meshctl >= @VERSION@
Conflicts: consul, consul-enterprise, nomad, nomad-enterprise

%description
Links with which meshctl takes the command lines and configuration files of
Nomad and Consul, so that existing units and scripts keep working.

%install
mkdir -p %{buildroot}/usr/bin
ln -s meshctl %{buildroot}/usr/bin/nomad
ln -s meshctl %{buildroot}/usr/bin/consul

%files
/usr/bin/nomad
/usr/bin/consul
