# Packs the files that build.sh has put into %%{tree}.
Name: hfcache
Version: %{version}
Release: 1
Summary: Shared Hugging Face cache for isolated clusters
License: Apache-2.0
AutoReqProv: no
# The binary is static and stripped.
%global debug_package %{nil}
%global _build_id_links none
%global __os_install_post %{nil}

%description
All nodes of a cluster mount the same files. Data is erasure-coded across the disks of the nodes and survives the loss
of a node.

%install
mkdir -p %{buildroot}
cp -a %{tree}/. %{buildroot}
(cd %{buildroot} && find usr -type f -printf '/%%p\n' && find usr/share/doc/hfcache -type d -printf '%%%%%%%%dir /%%p\n') >%{_topdir}/list

%post -f %{here}/postinst
%preun -f %{here}/prerm
%postun -f %{here}/postrm

%files -f %{_topdir}/list
%defattr(-, root, root)
%config(noreplace) /etc/needrestart/conf.d/hfcache.conf
