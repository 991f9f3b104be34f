<?xml version="1.0" encoding="UTF-8"?>
<updates>
  <update from="lab@example.org" status="final" type="security" version="2">
    <id>LAB-1</id>
    <references><reference href="https://example.org/1" id="CVE-2023-0001" type="cve"/></references>
    <pkglist><collection short="lab">
      <package name="lib" version="1" release="1" epoch="0" arch="x86_64"><filename>lib-1-1.x86_64.rpm</filename></package>
      <package name="lib" version="10" release="1" epoch="0" arch="x86_64"><filename>lib-10-1.x86_64.rpm</filename></package>
      <package name="app" version="1.0" release="2.el9" epoch="0" arch="x86_64"><filename>app-1.0-2.el9.x86_64.rpm</filename></package>
    </collection></pkglist>
  </update>
  <update from="lab@example.org" status="final" type="security" version="2">
    <id>LAB-2</id>
    <references><reference href="https://example.org/2" id="2" type="bugzilla" title="CVE-2023-0002 lib: overflow"/></references>
    <pkglist><collection short="lab">
      <package name="lib" version="2~rc1" release="1" epoch="0" arch="i686"><filename>lib-2~rc1-1.i686.rpm</filename></package>
      <package name="good" version="2" release="1" epoch="0" arch="noarch"><filename>good-2-1.noarch.rpm</filename></package>
    </collection></pkglist>
  </update>
  <update from="lab@example.org" status="final" type="security" version="2">
    <id>LAB-3</id>
    <description>Fixes CVE-2020-0002
and CVE-2023-0003.</description>
    <pkglist><collection short="lab">
      <package name="app" version="1.0" release="2.el9" epoch="1" arch="x86_64"><filename>app-1.0-2.el9.x86_64.rpm</filename></package>
    </collection></pkglist>
  </update>
</updates>
